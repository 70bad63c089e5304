/**
 * Generates the codec of a `.proto` file beside it, in the folder `pb/`: `node scripts/protons.ts mesh/membership/membership.proto`.
 *
 * Protons writes TypeScript namespaces, which Node's type stripping refuses, and repeats the same wrapper code for every message. This
 * script keeps each message's interface and the code that writes and reads its fields, and passes that code to `protobufMessage`.
 * Streaming decoders are left out, because frames are small and arrive whole. Enums are not supported; declare them as uint32.
 */
import { spawnSync } from 'node:child_process'
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { basename, dirname, join, relative, resolve } from 'node:path'

const root = resolve(import.meta.dirname, '..')

/** Returns the text between the first `start` and the next `end`. */
function between(text: string, start: string, end: string): string {
  const from = text.indexOf(start)
  const to = text.indexOf(end, from)
  if (from < 0 || to < 0) throw new Error(`protons' output has changed: cannot find ${JSON.stringify(from < 0 ? start : end)}`)
  return text.slice(from + start.length, to)
}

/** Converts the namespace that protons generates for the message `type` to a constant. */
function messageOf(type: string, namespace: string): string {
  const write = between(namespace, 'w.fork()\n        }\n', '        if (opts.lengthDelimited !== false) {\n          w.ldelim()')
  const read = between(namespace, '}, (reader, length, opts = {}) => {\n', '      }, function *')
  const body = (code: string) => code.replace(/^\n+|\n+$/g, '').replace(/^ {6}/gm, '')
  const fields = read.replace(/^ *const end = .*\n\n/m, '')
  return `export const ${type} = protobufMessage<${type}>((obj, w) => {\n${body(write)}\n}, (reader, end, opts) => {\n${body(fields)}\n})\n`
}

/**
 * @param helper - the import path of mesh/protobuf.ts
 * @returns erasable TypeScript with the same exports as protons' output `source`
 */
function erasable(source: string, name: string, helper: string): string {
  if (/^export enum /m.test(source)) throw new Error(`${name} has an enum, which is not supported; declare the field as uint32`)
  const code = source
    .slice(source.indexOf('export '))
    .replace(/^export namespace (\w+) \{\n([\s\S]*?)^\}\n/gm, (_, type: string, body: string) => messageOf(type, body))
    .replaceAll('.codec().encode(', '.write(')
    .replaceAll('.codec().decode(', '.read(')
  const imports = [
    ...(code.includes('MaxLengthError') ? ["import { MaxLengthError } from 'protons-runtime'"] : []),
    "import { alloc as uint8ArrayAlloc } from 'uint8arrays/alloc'",
    `import { protobufMessage } from '${helper}'`
  ]
  return `// @ts-nocheck\n// Generated from ${name} by scripts/protons.ts; do not edit.\n${imports.join('\n')}\n\n${code}`
}

function generate(proto: string): void {
  const folder = mkdtempSync(join(tmpdir(), 'protons-'))
  try {
    const name = basename(proto, '.proto')
    const result = spawnSync(process.execPath, [join(root, 'node_modules/protons/dist/bin/protons.js'), proto, '--output', folder], {
      stdio: 'inherit'
    })
    if (result.status !== 0) throw new Error(`protons failed on ${proto}`)
    const target = join(dirname(proto), 'pb')
    const helper = relative(target, join(root, 'mesh/protobuf.ts'))
    mkdirSync(target, { recursive: true })
    writeFileSync(join(target, `${name}.ts`), erasable(readFileSync(join(folder, `${name}.ts`), 'utf8'), basename(proto), helper))
  } finally {
    rmSync(folder, { recursive: true, force: true })
  }
}

if (import.meta.main) {
  for (const proto of process.argv.slice(2)) generate(resolve(proto))
}
