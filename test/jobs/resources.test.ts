// starts processes
import { execFileSync } from 'node:child_process'
import { linkSync, symlinkSync, truncateSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import type { Clock } from '../../common/index.ts'
import { MachineMeter, measureRates } from '../../jobs/machine-use.ts'
import { combineSamples } from '../../jobs/resources.ts'
import { measureGpus } from '../../mesh/index.ts'
import { diskUsage } from '../../system/disk/index.ts'

t.test("a job's GPUs are added up over its nodes, without the values that a driver does not report", async t => {
  const command = join(t.testdir(), 'nvidia-smi')
  writeFileSync(command, "#!/bin/sh\nprintf 'GPU-a, 1024, 100\\nGPU-b, 0, 0\\nGPU-c, [N/A], 50\\nGPU-d, 2048, [N/A]\\n'\n", { mode: 0o755 })
  const gpus = [...(await measureGpus({ command })).values()]
  const samples = [gpus.slice(0, 1), gpus.slice(1)].map(gpus => ({ memoryBytes: 5, diskBytes: 7, gpus }))
  t.strictSame(combineSamples(samples), { memoryBytes: 10, diskBytes: 14, gpuMemoryBytes: 3 * 2 ** 30, gpuUtilization: 0.5 })
  t.equal((await measureGpus({ command: `${command}-missing` })).size, 0)
})

t.test("a folder's size counts each file once, and neither the holes of a file nor the target of a link", async t => {
  const root = t.testdir({ job: { a: 'x'.repeat(5000), deep: { b: 'x'.repeat(300) }, sparse: '' }, data: { large: 'x'.repeat(100_000) } })
  linkSync(join(root, 'job/a'), join(root, 'job/deep/a'))
  symlinkSync(join(root, 'data'), join(root, 'job/data'))
  truncateSync(join(root, 'job/sparse'), 1e9)
  t.equal(await diskUsage(join(root, 'job'), join(root, 'missing')), 5300)
})

/** Returns a clock on which each timer takes two seconds, without any real wait. */
function lateClock(): Clock {
  let now = 0
  return {
    now: () => now,
    setTimer(_, callback) {
      now += 2000
      callback()
      return () => {}
    }
  }
}

t.test("a machine's rates use the time that has really passed, and are never negative", async t => {
  const readings = [
    { cpu: { cores: 4, busySeconds: 10 }, network: { receivedBytes: 100, sentBytes: 900 } },
    { cpu: { cores: 4, busySeconds: 16 }, network: { receivedBytes: 700, sentBytes: 5 } }
  ]
  t.same(await measureRates(lateClock(), () => readings.shift()!), {
    cpu: { cores: 4, utilization: 0.75 },
    network: { receivedBytesPerSecond: 300, sentBytesPerSecond: 0 }
  })
})

t.test('a node reports the GPUs that it offers, and its disk as df does', async t => {
  const folder = t.testdir()
  writeFileSync(join(folder, 'nvidia-smi'), "#!/bin/sh\nprintf 'GPU-a, 1, 100\\nGPU-b, 1024, 40\\n'\n", { mode: 0o755 })
  const path = process.env['PATH']
  process.env['PATH'] = `${folder}:${path}`
  t.teardown(() => void Object.assign(process.env, { PATH: path }))
  const mesh = { capabilities: () => ({ devices: [{ id: 'cpu:0' }, { id: 'gpu:0', uuid: 'GPU-b' }] }) }
  const { gpus, disk } = await new MachineMeter({ mesh, clock: lateClock(), folder: join(folder, 'jobs') } as never).measure()
  t.same(gpus, [{ id: 'gpu:0', memoryBytes: 2 ** 30, utilization: 0.4 }])
  const percent = Number(/(\d+)%/.exec(execFileSync('df', ['-P', folder], { encoding: 'utf8' }))![1])
  t.ok(Math.abs((100 * disk!.usedBytes) / disk!.totalBytes - percent) < 5, 'df rounds up, and other tests write meanwhile')
})
