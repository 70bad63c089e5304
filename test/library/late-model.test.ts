// starts processes
import { execFile } from 'node:child_process'
import { promisify } from 'node:util'
import t from 'tap'

t.test('a process with nothing else to do waits for the model of release 0.8.0 that is announced after the end of its job', async t => {
  const program = `
    import { RunFolder } from ${JSON.stringify(new URL('../../library/run-folder.ts', import.meta.url).href)}
    let listings = 0
    const service = {
      job: async () => ({}),
      files: async () => (listings++ === 0 ? [] : [{ name: 'model.bin', cid: 'model', bytes: 1 }]),
      file: () => [Uint8Array.of(1)]
    }
    const [file] = await RunFolder.create(process.argv[1]).finish(service, 'job', true)
    console.log(file.name, listings)`
  const args = ['--experimental-strip-types', '--input-type=module', '--eval', program, t.testdir()]
  t.equal(
    (await promisify(execFile)(process.execPath, args)).stdout,
    'model.bin 4\n',
    "the last two listings are for a script's files and for the others"
  )
})
