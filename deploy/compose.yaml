# A mesh on one machine; see docs/deploy/containers.md.
#
#   docker compose -f deploy/compose.yaml up --detach --scale worker=3
name: gradmesh

x-image: &image
  image: ${GRADMESH_IMAGE:-gradmesh}
  pull_policy: never
  cap_drop: [ALL]
  security_opt: ['no-new-privileges:true']

x-node: &node
  <<: *image
  init: true
  restart: on-failure
  # Docker's 64 MB are too few for NCCL and for the workers of PyTorch's loaders.
  shm_size: 1gb
  # A node needs up to 20 seconds to hand over its work, plus the time to copy a checkpoint.
  stop_grace_period: 60s
  depends_on:
    key:
      condition: service_completed_successfully

x-settings: &settings
  GRADMESH_KEY: /run/gradmesh/mesh.key
  GRADMESH_LISTEN: /ip4/0.0.0.0/tcp/4001
  GRADMESH_MDNS: '0'

services:
  # Creates the shared key on the first start. The volume is mounted on the state folder here, so that it belongs to the image's user.
  key:
    <<: *image
    entrypoint: [sh, -c, test -f mesh.key || mesh key new mesh.key]
    network_mode: none
    volumes:
      - key:/var/lib/gradmesh

  # Takes commands and serves the dashboard. It has no devices, and its volume keeps the run folders.
  front:
    <<: *node
    environment:
      <<: *settings
      GRADMESH_CPUS: '0'
      GRADMESH_HTTP: '8470'
      GRADMESH_HTTP_HOST: 0.0.0.0
    ports:
      - 127.0.0.1:8470:8470
    healthcheck:
      test: [CMD, node, --eval, "fetch('http://127.0.0.1:8470/readyz').then(response => process.exit(response.ok ? 0 : 1))"]
      interval: 10s
      start_period: 60s
    volumes:
      - key:/run/gradmesh:ro
      - front:/var/lib/gradmesh

  # Each replica keeps its state in the anonymous volume that the image declares.
  worker:
    <<: *node
    environment:
      <<: *settings
      GRADMESH_CPUS: '1'
      GRADMESH_PEER: front
    deploy:
      replicas: 2
    volumes:
      - key:/run/gradmesh:ro

volumes:
  key:
  front:
