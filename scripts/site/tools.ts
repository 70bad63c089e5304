// Installs the programs that build the site. They stay in build/, so that neither users nor `npm ci` download them.
import { spawnSync } from 'node:child_process'
import { existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fail } from '../steps.ts'

/** The theme draws diagrams with this major version of Mermaid, which it would load from another host. */
const MERMAID = 'mermaid@12.4.1'
const REQUIREMENTS = join(import.meta.dirname, 'requirements.txt')

export interface Tools {
  zensical: string
  /** Mermaid's bundle for browsers. */
  mermaid: string
}

/** Installs the tools into a folder, unless it has these versions already. */
export function installTools(folder: string): Tools {
  const versions = `${readFileSync(REQUIREMENTS, 'utf8')}${MERMAID}\n`
  const record = join(folder, 'installed.txt')
  if (!existsSync(record) || readFileSync(record, 'utf8') !== versions) {
    console.log(`installing the site's generator into ${folder}`)
    rmSync(folder, { recursive: true, force: true })
    run('python3', ['-m', 'venv', folder])
    run(join(folder, 'bin', 'pip'), ['install', '--quiet', '--disable-pip-version-check', '--requirement', REQUIREMENTS])
    // The bundle contains Mermaid's dependencies, so only its own archive is needed.
    const archive = run('npm', ['pack', '--silent', MERMAID], folder).trim()
    run('tar', ['-xzf', archive, 'package/dist/mermaid.min.js'], folder)
    writeFileSync(record, versions)
  }
  return { zensical: join(folder, 'bin', 'zensical'), mermaid: join(folder, 'package', 'dist', 'mermaid.min.js') }
}

function run(command: string, args: string[], cwd?: string): string {
  const { status, stdout } = spawnSync(command, args, { cwd, encoding: 'utf8', stdio: ['ignore', 'pipe', 'inherit'] })
  if (status !== 0) fail(`${command} ${args.join(' ')} failed; the site needs Python 3.14 or newer as python3, with its module venv`, 1)
  return stdout
}
