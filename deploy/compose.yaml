# A pool and its workers on one machine. See docs/guides/docker.md.
name: plesio

x-plesio: &plesio
  image: ${IMAGE:-plesio}
  pull_policy: never  # you build the image; a public image of this name is not ours
  restart: unless-stopped
  stop_grace_period: 45s  # running tasks get 30 s to finish
  shm_size: 1gb
  environment:
    POOL_TOKEN: ${POOL_TOKEN:?set it to the content of your token file}

services:
  coordinator:
    <<: *plesio
    command: [plesio, up, --listen, "0.0.0.0:7710", --workers, "0", --token-file, runs/token]
    ports: ["127.0.0.1:7710:7710"]
    volumes: ["pool:/work/runs"]

  worker:
    <<: *plesio
    command: [plesio, worker, --join, "coordinator:7710", --slots, "2", --token-file, runs/token]
    depends_on: [coordinator]  # so that the workers stop first, and can deliver their results
    deploy:
      replicas: 2

volumes:
  pool:
