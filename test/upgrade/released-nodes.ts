// Installs the releases of gradmesh from the git history, so that tests can run their nodes beside those of this one.
import { execFileSync, spawnSync } from 'node:child_process'
import { cpSync } from 'node:fs'
import { join } from 'node:path'
import { OLDEST_PEER } from '../../mesh/admission/releases.ts'
import type { Cluster, Machine } from '../processes/cluster.ts'
import { checkOut } from './releases.ts'

const COMMITS = {
  '0.1.0': '6b5bbc0',
  '0.2.0': '46453811',
  '0.3.0': 'b2a5d5be',
  '0.4.0': '0fe1341d',
  '0.5.0': '130d9875',
  '0.6.0': '8323fdad',
  '0.7.0': 'f950e8b2',
  '0.8.0': '27f7bd4a',
  '0.9.0': 'aeeadb5b'
}

/** The release that may be in one mesh with this code. */
export const PREVIOUS_RELEASE: keyof typeof COMMITS = OLDEST_PEER

/** The value for tap's `skip` option: why the releases are not available, or undefined if they are. */
export const releasesUnavailable: string | undefined = Object.values(COMMITS)
  .filter(commit => spawnSync('git', ['cat-file', '-e', `${commit}^{commit}`], { cwd: import.meta.dirname }).status !== 0)
  .map(commit => `this test needs a git clone that contains commit ${commit}`)[0]

/** Returns a machine on the loopback interface that runs another launcher. */
export function machineWith(launcher: string): Machine {
  // Release 0.1.0 does not turn off ONNX Runtime's telemetry by itself.
  return { address: '127.0.0.1', enter: [], launcher, env: { ORT_DISABLE_TELEMETRY: '1' } }
}

/** Installs a release in the cluster's folder. It has no native addon and uses the TypeScript kernels. */
export function machineOfRelease(cluster: Pick<Cluster, 'folder'>, release: keyof typeof COMMITS): Machine {
  return machineWith(checkOut(COMMITS[release], join(cluster.folder, release)))
}

/** Like {@link machineOfRelease}, with the addon that PyTorch jobs need. It is compiled only if its sources have changed since. */
export function machineWithAddon(cluster: Pick<Cluster, 'folder'>, release: keyof typeof COMMITS): Machine {
  const machine = machineOfRelease(cluster, release)
  const folder = join(cluster.folder, release)
  cpSync(join(import.meta.dirname, '../../build/native'), join(folder, 'build/native'), { recursive: true })
  execFileSync(process.execPath, [join(folder, 'native/build.mjs')])
  return machine
}
