// The programs that are installed on every host of a network.
import { execFileSync } from 'node:child_process'
import { existsSync, mkdirSync, realpathSync, symlinkSync } from 'node:fs'
import { dirname, join } from 'node:path'

const root = join(import.meta.dirname, '../..')
const PYTHON_PATHS = 'import json, sys; print(json.dumps([sys.executable, sys.prefix, sys.base_prefix, *sys.path]))'
/** These variables turn off telemetry and downloads, or keep the hosts from taking every core. */
const INHERITED = /^(\w+_DISABLE_TELEMETRY|AWS_EC2_METADATA_DISABLED|HF_HUB_OFFLINE|OMP_NUM_THREADS|GRADMESH_NATIVE)$/

export interface SoftwareOptions {
  /** An interpreter whose environment every host has, first on its PATH. */
  python?: string
  /** More folders of this machine that every host can read under the same path. They must exist before a host is added. */
  folders?: string[]
  /** Variables for every command. */
  env?: Record<string, string>
}

export interface Software {
  /** The files and folders that stay readable on a host, even if they are under /home or /tmp. */
  paths: string[]
  env: Record<string, string>
}

/** Creates the folder `bin` with the commands `node` and `mesh`, which runs this clone. */
export function installSoftware(bin: string, { python, folders = [], env = {} }: SoftwareOptions): Software {
  const launcher = join(root, 'cli/launcher.mjs')
  // The first start writes the bundles into the clone, which a host's user cannot do.
  execFileSync(process.execPath, [launcher, '--version'])
  mkdirSync(bin)
  symlinkSync(launcher, join(bin, 'mesh'))
  symlinkSync(process.execPath, join(bin, 'node'))
  const ofPython: string[] = python ? JSON.parse(execFileSync(python, ['-c', PYTHON_PATHS], { encoding: 'utf8' })) : []
  const searched = [bin, ...ofPython.slice(0, 1).map(dirname), '/usr/local/bin', '/usr/bin', '/bin']
  const inherited = Object.entries(process.env).filter(([name]) => INHERITED.test(name)) as [string, string][]
  return {
    paths: [bin, root, realpathSync(join(root, 'node_modules')), process.execPath, ...ofPython.filter(existsSync), ...folders],
    env: { ...Object.fromEntries(inherited), PATH: searched.join(':'), LANG: 'C.UTF-8', ...env }
  }
}
