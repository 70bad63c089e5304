// starts processes
// Every command waits for what the program imports, and `mesh python` does so before its script starts.
import { execFileSync } from 'node:child_process'
import t from 'tap'

const LIST_IMPORTS = `
import { registerHooks } from 'node:module'
registerHooks({ resolve: (specifier, context, next) => (console.log(specifier), next(specifier, context)) })
await import(${JSON.stringify(import.meta.resolve('../../cli/main.ts'))})`

t.test('the program loads neither the network nor a server before a command needs them', async t => {
  const imported = execFileSync(process.execPath, ['--input-type=module', '-e', LIST_IMPORTS], { encoding: 'utf8' })
  t.match(imported, /^commander$/m)
  t.notMatch(imported, /^(libp2p|@libp2p\/tcp|hono|@hono\/.*|onnxruntime-node)$/m)
})
