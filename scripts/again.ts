// Runs a test file several times in one process, for repeat.ts. This loads its imports only once, which saves most of the time.
import { resolve } from 'node:path'
import { pathToFileURL } from 'node:url'
import t from 'tap'

const [file, times] = process.argv.slice(2) as [string, string]
for (let run = 1; run <= Number(times); run++) {
  await import(`${pathToFileURL(resolve(file))}?run=${run}`)
  // The next run recreates the test folder, so this run's tests must finish first.
  await t.test(`run ${run} is over`, async () => {})
}
