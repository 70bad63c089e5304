#cloud-config
# Turns a new Debian or Ubuntu machine on x86-64 into a node; see docs/deploy/containers.md. Change the three lines that are marked.

package_update: true
packages: [ca-certificates, curl, g++, libatomic1]

write_files:
  - path: /etc/gradmesh/mesh.key
    permissions: '0600'
    # CHANGE: the line in the file that `mesh key new` writes
    content: PASTE_THE_KEY_HERE
  - path: /etc/gradmesh/node.yaml
    content: |
      listen: /ip4/0.0.0.0/tcp/4001
      bulk-ports: 7000-7015
      mdns: false
      # CHANGE: the name or address of one or more members
      peer: [first.example.org]

runcmd:
  - |
    set -eu
    # CHANGE: where the machine can download the file that `npm pack` makes
    package=https://files.example.org/gradmesh.tgz
    curl -fsSL -o /usr/local/node.tar.gz https://nodejs.org/dist/v26.10.0/node-v26.10.0-linux-x64.tar.gz
    tar -xzf /usr/local/node.tar.gz -C /usr/local --strip-components=1 --no-same-owner
    rm /usr/local/node.tar.gz
    npm install --global --ignore-scripts "$package"
    node /usr/local/lib/node_modules/gradmesh/native/build.mjs
    # The first command builds the startup bundles, which the service's user could not write.
    mesh --version
    useradd --system --home-dir /var/lib/gradmesh gradmesh
    cp /usr/local/lib/node_modules/gradmesh/deploy/gradmesh.service /etc/systemd/system/
    systemctl daemon-reload
    systemctl enable --now --no-block gradmesh
