# Example values for Dagster's official Helm chart. They assume that both the release and its namespace are `dagster`.
# Replace the images, the audience, and the code locations, and add your own database and storage settings.
# `pipeline` is a governed code location, and `finance` belongs to a team that doesn't use Comity. See docs/kubernetes.md.
#
#   Service account   Used by                 Kubernetes permissions   Option of `comity worker trust`
#   dagster           Webserver and daemon    Create jobs and pods     --launcher
#   dagster-code      Code servers            None                     --launcher
#   dagster-runs      Run pods of `pipeline`  None                     --subject
#   finance-runs      Run pods of `finance`   None                     None
#
# Don't set `global.serviceAccountName`, which would give code servers the daemon's account.

serviceAccount:
  name: dagster

# For a private registry, list its Secrets here, as in [{name: registry}]. The code servers and launchers reuse this list.
imagePullSecrets: &pullSecrets []

postgresql:
  # SQLAlchemy 2.1 defaults to psycopg 3, but dagster-postgres installs psycopg2.
  postgresqlScheme: postgresql+psycopg2

extraManifests:
  - apiVersion: v1
    kind: ServiceAccount
    metadata: {name: dagster-runs}
  - apiVersion: v1
    kind: ServiceAccount
    metadata: {name: finance-runs}

dagsterWebserver:
  # Dagster's own images don't include Comity.
  image: &image
    repository: registry.example/pipeline
    tag: "1.0"
    pullPolicy: IfNotPresent
  # This ConfigMap contains the output of `comity worker trust`. Pods wait until it exists.
  envConfigMaps: &variables
    - name: comity-worker
  volumes: &volumes
    - &tokenVolume
      name: comity-token
      projected:
        sources:
          - serviceAccountToken:
              # The node's ID. Replace clinic.example with your organization's domain.
              audience: spiffe://clinic.example/node/n1
              expirationSeconds: 3600
              path: token
  volumeMounts: &mounts
    - &tokenMount {name: comity-token, mountPath: /var/run/secrets/comity, readOnly: true}

dagsterDaemon:
  image: *image
  envConfigMaps: *variables
  volumes: *volumes
  volumeMounts: *mounts
  runMonitoring:
    # Longer than COMITY_OUTAGE_WAIT_S, because a run may wait for the node while it loads its definitions.
    startTimeoutSeconds: 1200
  runCoordinator:
    enabled: true
    type: CustomRunCoordinator
    config:
      customRunCoordinator:
        module: comity.dagster_bridge
        class: GovernedRunCoordinator
        # These are the chart's defaults, which it doesn't apply to a custom coordinator.
        config:
          # No limit, instead of 10. Remove this line if you set the limit in the chart's `concurrency` values.
          max_concurrent_runs: -1
          dequeue_use_threads: true
          dequeue_num_workers: 4

dagster-user-deployments:
  # By default, code servers may create pods, which would let them use the run pods' account.
  rbacEnabled: false
  serviceAccount:
    name: dagster-code
  imagePullSecrets: *pullSecrets
  deployments:
    - name: pipeline
      image: *image
      dagsterApiGrpcArgs: [--python-file, /app/definitions.py]
      port: 3030
      env:
        - {name: COMITY_OUTAGE_WAIT_S, value: "900"}
      envConfigMaps: *variables
      volumes: *volumes
      volumeMounts: *mounts
      # Required for EVERY code location. The chart would otherwise pass the code server's account and namespace to
      # run pods, which the launchers reject. Configure the variables and volumes of run pods in their launcher.
      includeConfigInLaunchedRuns:
        enabled: false
    # Don't mount comity-token here. All code servers share one account, which the node trusts as a launcher.
    - name: finance
      image:
        repository: registry.example/finance
        tag: "1.0"
        pullPolicy: IfNotPresent
      dagsterApiGrpcArgs: [--python-file, /app/definitions.py]
      port: 3030
      includeConfigInLaunchedRuns:
        enabled: false

runLauncher:
  type: CustomRunLauncher
  config:
    customRunLauncher:
      module: comity.dagster_bridge
      class: GovernedRunLauncher
      config:
        inner:
          module: dagster_k8s
          class: K8sRunLauncher
          config:
            job_namespace: dagster
            service_account_name: dagster-runs
            image_pull_policy: IfNotPresent
            image_pull_secrets: *pullSecrets
            dagster_home: /opt/dagster/dagster_home
            instance_config_map: dagster-instance
            postgres_password_secret: dagster-postgresql-secret
            env_config_maps: [comity-worker]
            # Steps wait up to 15 minutes for the node. The daemon and webserver never wait, so they don't need this.
            env_vars: [COMITY_OUTAGE_WAIT_S=900]
            # Dagster doesn't give run pods its dagster.yaml, but a job that runs `comity inspect` needs that file.
            volumes:
              - *tokenVolume
              - {name: instance, configMap: {name: dagster-instance}}
            volume_mounts:
              - *tokenMount
              - {name: instance, mountPath: /opt/dagster/dagster_home/dagster.yaml, subPath: dagster.yaml}
            # Without these allowlists, anyone who can launch a run could use a run tag to change the pod's image,
            # command, variables, or account.
            only_allow_user_defined_k8s_config_fields:
              container_config: {resources: true}
            only_allow_user_defined_env_vars: []
        # List every code location that doesn't call `govern`. All other locations run as dagster-runs.
        ungoverned_locations:
          - name: finance
            inner:
              module: dagster_k8s
              class: K8sRunLauncher
              config:
                job_namespace: dagster
                service_account_name: finance-runs
                image_pull_policy: IfNotPresent
                image_pull_secrets: *pullSecrets
                dagster_home: /opt/dagster/dagster_home
                instance_config_map: dagster-instance
                postgres_password_secret: dagster-postgresql-secret
                # Add the team's own env_secrets, env_config_maps, and volumes here.
                # Without these allowlists, a tag or the team's code server could choose a privileged account.
                only_allow_user_defined_k8s_config_fields:
                  container_config: {resources: true}
                only_allow_user_defined_env_vars: []
