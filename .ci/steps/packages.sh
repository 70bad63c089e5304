# What users install and deploy.
# shellcheck shell=bash
# .ci/run defines these variables.
: "${scratch:?}" "${conda:?}"

# The README installs from a git URL, for which npm packs the tarball itself. The slow step `tarball` installs that of `npm pack`.
prepare_install() { npm run test:install -- git --folder "$scratch/install" --prepare-only; }
step_install() { npm run test:install -- git --folder "$scratch/install" --prepared; }

step_tarball() { npm run test:install -- tarball; }

needs_day() {
  use_python
  packages+=(chromium curl)
}
prepare_day() { npm run wheel -- local --out "$scratch/day"; }
step_day() { npm run test:wheel -- day --wheels "$scratch/day"; }

needs_wheel() {
  use_python
  packages+=(qemu-user-static chromium curl)
}
# GRADMESH_WHEELS names a folder in which the wheels are kept after their check, as the release workflow needs.
step_wheel() {
  local wheels=${GRADMESH_WHEELS:-$scratch/wheels}
  npm run wheel -- --out "$wheels"
  npm run test:wheel -- --wheels "$wheels"
}

needs_image() { packages+=(buildah debootstrap debian-archive-keyring); }
step_image() { as_root env PATH="$PATH:/usr/sbin" npm run test:image; }

needs_deployment() { packages+=(slurmctld slurmd slurm-client munge dnsmasq-base curl systemd python3-jsonschema); }
prepare_deployment() {
  three_attempts conda_create deployment kubernetes-server kubernetes-client etcd kubernetes-helm docker-compose
  unpack_package cloud-init
}
step_deployment() {
  export GRADMESH_KUBERNETES_BIN=$conda/deployment/bin GRADMESH_DOCKER_COMPOSE=$conda/deployment/bin/docker-compose
  export GRADMESH_CLOUD_INIT_SCHEMA=$scratch/cloud-init/usr/lib/python3/dist-packages/cloudinit/config/schemas/schema-cloud-config-v1.json
  PATH=$PATH:/usr/sbin run_suite test:deployment --no-skips
}

needs_site() { packages+=(chromium python3-venv); }
# The test builds the site in build/site/html, and opens it in Chromium.
step_site() { run_suite test:interop --no-skips test/interop/site/; }
