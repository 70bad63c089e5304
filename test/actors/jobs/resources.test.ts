// starts processes
import { linkSync, symlinkSync, truncateSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { combineSamples } from '../../../actors/jobs/resources.ts'
import { diskUsage } from '../../../disk/index.ts'
import { measureGpus } from '../../../mesh/index.ts'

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
