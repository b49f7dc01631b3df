# Three servers with JetStream. In the repository's root:
#
#   docker build -t ringmesh .
#   docker compose -f docs/examples/compose.yaml up --wait
#
# Clients use ports 4222, 4223 and 4224, and the dashboard is at http://localhost:8222/ui. There
# are no passwords, so the ports are published only on this machine.
name: ringmesh

x-server: &server
  image: ${RINGMESH_IMAGE:-ringmesh}
  restart: unless-stopped
  # With --no_advertise, clients on the host are not sent to the containers' private addresses.
  entrypoint: >
    nats-server --jetstream --store_dir /data --http_port 8222 --no_advertise
    --cluster_name demo --cluster nats://0.0.0.0:6222
    --routes nats://one:6222,nats://two:6222,nats://three:6222
  healthcheck:
    test: wget -q --spider http://localhost:8222/healthz
    interval: 5s
    start_period: 30s
  # To use io_uring, make this file as docs/operate/deployment.md shows:
  # security_opt: [seccomp=io_uring.json]

services:
  one:
    <<: *server
    command: --name one
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]
    volumes: ["one:/data"]
  two:
    <<: *server
    command: --name two
    ports: ["127.0.0.1:4223:4222", "127.0.0.1:8223:8222"]
    volumes: ["two:/data"]
  three:
    <<: *server
    command: --name three
    ports: ["127.0.0.1:4224:4222", "127.0.0.1:8224:8222"]
    volumes: ["three:/data"]

volumes:
  one:
  two:
  three:
