import { existsSync, readFileSync } from 'node:fs'
import t from 'tap'
import { until } from '../../processes/cluster.ts'
import { options, startLab } from './lab.ts'

const TIMEOUT_MS = 90_000
/** The pickle of a list with one item. */
const EARLIER_RUN = Buffer.from('80025d71004b01612e', 'hex')
t.setTimeout(options.timeout)

t.test('on three hosts', options, async t => {
  const { hosts, hold, run, finish, boot, path } = await startLab(t, 'abc')
  const [a, b, c] = hosts

  for (const folder of ['out', '{checkpoint_dir}']) {
    await t.test(`a script keeps its batch, and the checkpoint that it completes in ${folder} during a power cut`, async t => {
      hold(3)
      const job = run(`--restart-arg='--resume=${folder}/e-*.pt' epochs.py -- --save '${folder}/e-%d.pt' --batch '{12/world_size}'`)
      await job.waitFor(/saved epoch 2/, TIMEOUT_MS)
      await (folder === 'out' ? until('the save', () => existsSync(path('out/e-2.pt'))) : job.waitFor(/saved 3 files/))
      c.powerOff()
      hold(4)
      t.same((await job.waitFor(/2 ranks start after epoch (\d+) with a batch of (\d+)/, TIMEOUT_MS)).slice(1), ['3', '12'])
      await boot(c)
      hold(5)
      await job.waitFor(/3 ranks start after epoch 4 with a batch of 12/, TIMEOUT_MS)
      const text = await finish(job)
      t.equal(readFileSync(path('result.txt'), 'utf8'), 'aaaa')
      t.equal(text.match(/this restart costs/g)?.length, 2)
    })
  }

  await t.test("a restart ignores an earlier run's checkpoint, and finds a size that works", async t => {
    hold(1)
    const job = run('--nnodes 1:3 --restart-arg=--resume --restart-arg=out/last.pt epochs.py -- --refuse 2', { 'out/last.pt': EARLIER_RUN })
    await until('the settings to be saved', () => existsSync(path('out/settings.yaml')))
    c.powerOff()
    t.equal((await job.waitFor(/1 ranks start after epoch (\d+)/, TIMEOUT_MS))[1], '0')
    t.match(await finish(job), /has not saved out\/last.pt.*avoids that size/s)
    await boot(c)
  })

  await t.test('a job waits for its size, and drops a checkpoint that lacks the shard of a lost rank', async t => {
    hold(2)
    const job = run("--restart-arg='--resume=out/0-*.pt' epochs.py -- --writer all --save out/%r-%d.pt")
    await until('the shards', () => [0, 1, 2].every(rank => existsSync(path(`out/${rank}-1.pt`))))
    c.powerOff()
    hold(3)
    await job.waitFor(/saved epoch 2.*waits for more devices/s, TIMEOUT_MS)
    await boot(c)
    t.equal((await job.waitFor(/waits for more.*3 ranks start after epoch (\d+)/s, TIMEOUT_MS))[1], '1')
    await finish(job)
  })

  await t.test('a script that resumes by itself keeps what a survivor has saved, and takes the machine of rank 0 back', async t => {
    hold(2)
    run('--name own --nnodes 1:3 epochs.py -- --resume-by-itself --save last.pt --writer all')
    await until('the save', () => existsSync(path('last.pt')))
    const log = b.start('mesh logs own')
    await log.waitFor(/saved epoch 1/, TIMEOUT_MS)
    a.powerOff()
    hold(3)
    t.equal((await log.waitFor(/2 ranks start after epoch (\d+)/, TIMEOUT_MS))[1], '2')
    await boot(a)
    hold(4)
    await log.waitFor(/3 ranks start after epoch 3/, TIMEOUT_MS)
    await finish(log)
  })
})
