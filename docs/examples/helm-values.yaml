# Ringmesh in the official NATS chart. A single JetStream server imports the volume that
# nats-server created. A JetStream cluster must not be upgraded in place: see docs/migration.md.
#
#   helm install nats nats/nats -f helm-values.yaml
container:
  image:
    # Build the image, and push it to your own registry.
    repository: registry.example.com/ringmesh
    tag: latest
# The image runs as user 1000, which must be able to write to the JetStream volume. `fsGroup`
# also makes the files that nats-server created as root readable.
podTemplate:
  merge:
    spec:
      securityContext:
        fsGroup: 1000
