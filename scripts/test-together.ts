// `node scripts/test-together.ts FILE …` runs test files one after another in this process. Each file is a subtest, and gets that subtest
// when it imports tap's root test, so its hooks, timeout and temporary folder end with the file.
import { registerHooks } from 'node:module'
import { resolve } from 'node:path'
import { pathToFileURL } from 'node:url'
import t, { type Test } from 'tap'

const FILE_TIMEOUT_MS = 600_000
const EXIT_TIMEOUT_MS = 30_000

// tap would put the arguments into the names of temporary folders.
const files = process.argv.splice(2)
const subtests = new Map<string, Test>()
Object.assign(globalThis, { subtests })

registerHooks({
  resolve(specifier, context, next) {
    if (specifier !== 'tap' || !subtests.has(context.parentURL ?? '')) return next(specifier, context)
    const source = `export default subtests.get(${JSON.stringify(context.parentURL)})`
    return { url: `data:text/javascript,${encodeURIComponent(source)}`, shortCircuit: true }
  }
})

const environment = { ...process.env }
t.setTimeout(0)
for (const file of files) {
  await t.test(file, { timeout: FILE_TIMEOUT_MS }, async subtest => {
    const url = pathToFileURL(resolve(file)).href
    subtests.set(url, subtest)
    subtest.testdirName = resolve('.tap/fixtures', file.replaceAll('/', '-'))
    await import(url)
  })
  for (const name of Object.keys(process.env)) if (!(name in environment)) delete process.env[name]
  Object.assign(process.env, environment)
}

setTimeout(() => {
  console.error(`the tests are over, but these resources keep the process alive: ${process.getActiveResourcesInfo().join(', ')}`)
  process.exit(1)
}, EXIT_TIMEOUT_MS).unref()
