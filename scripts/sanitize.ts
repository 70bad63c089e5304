// `npm run test:asan` and `npm run test:tsan` build the harnesses in test/native/drivers (PART.cc or PART.topic.cc) with the sources of
// their part under a sanitizer, and run them. ASan includes UBSan and the leak check. `-- --part core` selects one part.
import { spawnSync } from 'node:child_process'
import { mkdirSync, readdirSync, readFileSync } from 'node:fs'
import { basename, join } from 'node:path'
import { parseArgs } from 'node:util'
import { root, sourcesOf } from '../native/artifact.mjs'
import { findCompiler, flagsOf, parts } from '../native/build.mjs'
import { PHASE_OPTIONS } from './steps.ts'
import { runDespiteUcx } from './ucx.ts'

const { values, positionals } = parseArgs({ allowPositionals: true, options: { part: { type: 'string' }, ...PHASE_OPTIONS } })
const [kind, ...args] = positionals
const sanitizers = { asan: ['-fsanitize=address,undefined'], tsan: ['-fsanitize=thread', '-Wno-tsan'] }[kind as string]
const compiler = findCompiler()
if (sanitizers === undefined || compiler === undefined) {
  console.error(sanitizers === undefined ? 'usage: node scripts/sanitize.ts asan|tsan' : 'no C++ compiler: apt-get install g++')
  process.exit(2)
}

const drivers = join(root, 'test', 'native', 'drivers')
const folder = join(root, 'build', kind as string)
mkdirSync(folder, { recursive: true })
const compiled = new Set<string>()
for (const name of readdirSync(drivers).sort()) {
  const part = name.split('.')[0]!
  const driver = basename(name, '.cc')
  if (values.part !== undefined && values.part !== part) continue
  const { flags, needs } = parts[part] ?? { flags: [], needs: () => undefined }
  const problem = needs()
  if (problem !== undefined) {
    console.log(`${kind}: ${part}: skipped: ${problem}`)
    continue
  }
  // The JavaScript bindings are excluded, because they only run inside Node.js.
  const sources = sourcesOf(part).filter(file => file.endsWith('.cc') && !/<napi\.h>|"binding\.h"/.test(readFileSync(file, 'utf8')))
  const common = [...compiler.extra, ...sanitizers, '-fno-sanitize-recover=all', '-g', '-O1', `-I${join(root, 'native', 'src')}`]
  const objects = [join(drivers, name), ...sources].map(file => {
    const object = join(folder, `${part}-${basename(file, '.cc')}.o`)
    if (compiled.has(object)) return object
    compiled.add(object)
    compile(compiler.command, [...flagsOf(file), ...common, '-c', file, '-o', object])
    return object
  })
  const program = join(folder, driver)
  compile(compiler.command, [...objects, ...sanitizers, '-pthread', ...flags.filter(flag => flag.startsWith('-l')), '-o', program])
  if (values['prepare-only']) continue
  console.log(`${kind}: ${driver}`)
  // The timeout ends a harness that waits for a wake-up that never comes.
  const ended = await runDespiteUcx(program, args, { timeout: 10 * 60_000 })
  if (ended !== 0) {
    console.error(`${kind}: ${driver} ended with ${ended}`)
    process.exit(1)
  }
}

function compile(command: string, args: string[]): void {
  if (values.prepared) return
  const { status, error } = spawnSync(command, args, { stdio: 'inherit' })
  if (error !== undefined) throw error
  if (status !== 0) process.exit(status ?? 1)
}
