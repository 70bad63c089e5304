import { existsSync, writeFileSync } from 'node:fs'
import { delimiter, resolve } from 'node:path'
import { type Browser, chromium } from 'playwright-core'
import { quote } from '../../../common/text/index.ts'
import type { Host } from '../../hosts/index.ts'

/** Starts the Chromium that `findProgram` has found, without its background traffic. It runs on `host` if that is given. */
export function launchChromium(command: string, host?: Host): Promise<Browser> {
  const executablePath = ['', ...(process.env['PATH'] ?? '').split(delimiter)].map(folder => resolve(folder, command)).find(existsSync)
  const args = [
    '--disable-gpu',
    '--disable-quic',
    '--no-first-run',
    '--disable-background-networking',
    '--disable-component-update',
    '--disable-sync'
  ]
  if (host === undefined) return chromium.launch({ executablePath, args })
  const launcher = host.path('/tmp/chromium.sh')
  writeFileSync(launcher, `#!/bin/sh\nexec ${[...host.login(), executablePath!].map(quote).join(' ')} "$@"\n`, { mode: 0o755 })
  return chromium.launch({ executablePath: launcher, args })
}
