import { mkdirSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'

/** A server with a management port, a RoCE bond with a VLAN, two bonded InfiniBand ports, a bridge for containers and a tunnel. */
const SERVER = {
  'net/eno1': { device: '', speed: 1000 },
  'net/wlan0': { device: '' },
  'net/ens1': { device: '', speed: 25_000 },
  'net/bond0': { speed: 50_000, lower_ens1: '', lower_ens2: '', 'bonding/slaves': 'ens1 ens2', 'bonding/active_slave': '' },
  'net/bond0.7': { speed: -1, lower_bond0: '' },
  'net/bond1': { speed: 100_000, lower_ib0: '', lower_ib1: '', 'bonding/slaves': 'ib0 ib1', 'bonding/active_slave': 'ib1' },
  'net/veth1': { speed: 10_000 },
  'net/docker0': { speed: 10_000, lower_veth1: '' },
  'net/tun0': { speed: 10_000 },
  'infiniband/mlx5_bond_0/ports/1/gid_attrs/ndevs': { 0: 'bond0', 1: 'bond0', 2: 'bond0.7', 3: '' },
  'infiniband/mlx5_bond_0/device/net': { 'ens1/dev_port': 0 },
  'infiniband/mlx4_0/ports': { '1/gid_attrs/ndevs/0': '', '2/gid_attrs/ndevs/0': '' },
  'infiniband/mlx4_0/device/net': { 'ib0/dev_port': 0, 'ib1/dev_port': 1 }
}

/** Writes that server's /sys/class into `root`, and returns `root`. */
export function writeSysfs(root: string, more: Record<string, Record<string, string>> = {}): string {
  for (const [folder, files] of Object.entries({ ...SERVER, ...more })) {
    for (const [name, value] of Object.entries(files)) {
      const path = join(root, folder, name)
      mkdirSync(dirname(path), { recursive: true })
      writeFileSync(path, `${value}\n`)
    }
  }
  return root
}
