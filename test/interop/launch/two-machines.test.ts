import { existsSync, readFileSync } from 'node:fs'
import t from 'tap'
import { until } from '../../processes/cluster.ts'
import { options, startLab } from './lab.ts'

const TIMEOUT_MS = 90_000
t.setTimeout(options.timeout)

t.test('with --on-split continue', options, async t => {
  const { network, hosts, hold, run, finish, boot, path } = await startLab(t, 'ab', { diskMegabytes: 100 })
  const [a, b] = hosts
  const start = async (name: string, folder: string) => {
    hold(3)
    const job = run(`--name ${name} --on-split continue --restart-arg='--resume=${folder}/e-*.pt' epochs.py -- --save '${folder}/e-%d.pt'`)
    await job.waitFor(/saved epoch 2/, TIMEOUT_MS)
    return job
  }
  const result = () => until('the result', () => existsSync(path('result.txt')) && readFileSync(path('result.txt'), 'utf8'))

  await t.test('either machine may die and return', async t => {
    await start('deaths', 'out')
    const hasCopy = async () => (await b.output('find .local/state -name e-2.pt')) !== ''
    await until('the copy', hasCopy)
    for (const [lost, survivor, epoch] of [
      [a, b, 3],
      [b, a, 4]
    ] as const) {
      const log = survivor.start('mesh logs deaths')
      lost.powerOff()
      await log.waitFor(new RegExp(`1 ranks start after epoch ${epoch - 1}`), TIMEOUT_MS)
      await boot(lost)
      hold(epoch + 1)
      await log.waitFor(new RegExp(`2 ranks start after epoch ${epoch}`), TIMEOUT_MS)
    }
    await finish(a.start('mesh logs deaths'))
    t.equal(await result(), 'aaba')
  })

  for (const [name, folder] of [
    ['project', 'out'],
    ['folder', '{checkpoint_dir}']
  ] as const) {
    await t.test(`after a cut, only the history with more saves in ${folder} is kept`, async t => {
      const job = await start(name, folder)
      const other = b.start(`mesh logs ${name}`)
      network.drop(b)
      for (const side of [job, other]) await side.waitFor(/1 ranks start/, TIMEOUT_MS)
      const shared = Number((await other.waitFor(/1 ranks start after epoch (\d+)/))[1])
      hold(4, [a])
      hold(9, [b])
      await other.waitFor(/saved epoch 8 on b/, TIMEOUT_MS)
      network.heal(b)
      await job.waitFor(/are discarded with their files/, TIMEOUT_MS)
      hold(10)
      await job.waitFor(/2 ranks start after epoch [89]/, TIMEOUT_MS)
      await finish(job)
      t.equal((await result()).slice(0, 8), 'a'.repeat(shared).padEnd(8, 'b'))
    })
  }

  await t.test('a full disk costs only its machine', async t => {
    hold()
    const job = run('--on-split continue epochs.py -- --writer 1 --padding 150000000')
    await job.waitFor(/1 ranks start/, TIMEOUT_MS)
    t.match(await finish(job), /is left out for now.*the disk is full/)
    t.notOk(existsSync(path('out/epoch-1.pt')), 'the truncated checkpoint is dropped')
  })
})
