// Every command waits for what the program imports, and `mesh python` does so before its script starts.
import { registerHooks } from 'node:module'
import t from 'tap'

t.test('the program loads neither the network nor a server before a command needs them', async t => {
  const imported = new Set()
  const hooks = registerHooks({
    resolve(specifier, context, next) {
      imported.add(specifier)
      return next(specifier, context)
    }
  })
  await import('../../cli/main.ts').finally(() => hooks.deregister())
  t.ok(imported.has('commander'))
  t.same(
    Array.from(imported).filter(name => /^(libp2p|@libp2p\/tcp|hono|@hono\/.*|onnxruntime-node)$/.test(name)),
    []
  )
})
