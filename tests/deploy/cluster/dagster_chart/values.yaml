# The official chart's defaults.
dagsterDaemon:
  runMonitoring: {startTimeoutSeconds: 300}
