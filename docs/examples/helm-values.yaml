# Ringmesh in the official NATS chart. JetStream needs new, empty volumes.
#
#   helm install nats nats/nats -f helm-values.yaml
container:
  image:
    repository: ringmesh
    tag: latest
# The image runs as user 1000, which must be able to write to the JetStream volume.
podTemplate:
  merge:
    spec:
      securityContext:
        fsGroup: 1000
