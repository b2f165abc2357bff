# Makes Dagster's official chart use postgresql.yaml and the test cluster's images.
telemetry: {enabled: false}
busybox:
  image: {repository: registry.example/services, tag: "1"}
postgresql:
  enabled: false
  image: {registry: registry.example, repository: services, tag: "1"}
  postgresqlHost: postgresql
  postgresqlUsername: postgres
  postgresqlDatabase: postgres
# The storage that the manual tells users to add. The path is on the cluster's own machine, and is deleted with it.
runLauncher:
  config:
    customRunLauncher:
      config:
        inner:
          config:
            run_k8s_config:
              container_config:
                volume_mounts: [{name: tables, mount_path: /tables}]
              pod_spec_config:
                volumes: [{name: tables, host_path: {path: /var/lib/tables, type: DirectoryOrCreate}}]
