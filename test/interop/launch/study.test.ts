// A project that knows nothing of gradmesh is swept and then trained detached, on hosts that share no disk. The reference is plain Python.
import { existsSync, rmSync } from 'node:fs'
import t, { type Test } from 'tap'
import type { JobStatus } from '../../../node/service-types.ts'
import { type Host, Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { rowsOf } from '../fixtures/compare/helpers.ts'
import { findPython } from '../support/programs.ts'

const python = findPython('torch', 'cloudpickle')
const options = { skip: networkUnavailable() ?? python.skip, timeout: 1_200_000 }
t.setTimeout(options.timeout)
const PROJECT = new URL('../fixtures/study', import.meta.url)
const JOB_TIMEOUT_MS = 300_000

const lastLossIn = (text: string): number => Number([...text.matchAll(/val_loss (\S+)/g)].at(-1)![1])

function isClose(t: Test, found: unknown, wanted: number, what: string): void {
  t.ok(Math.abs(Number(found) - wanted) < 1e-10, `${what}: ${found}, and ${wanted} in plain Python`)
}

t.test('a study of an unported project', { ...options }, async t => {
  const network = new Network(t, { python: python.path })
  const [laptop, b, c] = ['laptop', 'b', 'c'].map(name => network.addHost(name)) as [Host, Host, Host]
  const [home, other] = await startMesh([laptop, b, c], ['--python'])
  const { client } = other!
  let projects = 0

  function newProject(): { cwd: string } {
    const cwd = `project-${++projects}`
    laptop.write({ [cwd]: PROJECT })
    return { cwd }
  }

  const reference = async (args: string) => lastLossIn(await laptop.output(`python train.py ${args}`, newProject()))
  const jobIn = (text: string): string => /job (\w+) has begun/.exec(text)![1]!
  const ending = (job: string): Promise<JobStatus> =>
    until(`job ${job} to end`, () => client.job(job).then(status => status.finished !== undefined && status), JOB_TIMEOUT_MS)

  await t.test('a sweep over a rate and three seeds gives the mean and the deviation of each rate', { ...options }, async t => {
    const project = newProject()
    const command = 'mesh sweep train.py --vary rate=0.01,0.3 --vary seed=1,2,3 --out runs/rates'
    const sweep = (flags: string) => laptop.run(`${command} ${flags} -- --log /home/user/notes.txt`, project)
    const { code, text } = await sweep('--metric val_loss')
    t.equal(code, 0, text)
    t.match(text, /\n--rate +MEAN VAL_LOSS +DEVIATION +SEEDS\n0\.3 .* 3\n0\.01 .* 3\n\nflags of the best mean: -- --rate 0\.3\n/)
    t.notMatch(text, /best by/)

    const read = (name: string) => rowsOf(laptop.read(`${project.cwd}/runs/rates/${name}`))
    const [trials, means] = [read('results.csv'), read('means.csv')]
    t.equal(new Set(trials.map(({ score }) => score)).size, 6, 'each trial has its own result')
    const hosts = new Set<string>()
    for (const { param_rate, param_seed, score, job, out } of trials) {
      isClose(t, score, await reference(`--rate ${param_rate} --seed ${param_seed}`), `rate ${param_rate}, seed ${param_seed}`)
      t.match((await client.job(job!)).score, { name: 'val_loss', value: Number(score), higherIsBetter: false })
      t.ok(existsSync(laptop.path(`${out}/project-files/out/last.pt`)))
      t.equal(laptop.read(`${out}/outside-files/home/user/notes.txt`), 'trained')
      hosts.add(/ on (\w+)/.exec(await laptop.output(`cat ${out}/printed/*.log`))![1]!)
    }
    t.same([...hosts].sort(), ['b', 'c', 'laptop'])
    const [x, y, z] = trials.slice(3).map(({ score }) => Number(score)) as [number, number, number]
    isClose(t, means[0]!.mean, (x + y + z) / 3, 'the mean')
    isClose(t, means[0]!.deviation, Math.hypot(x - y, y - z, z - x) / Math.sqrt(6), 'the deviation')
    t.notOk(existsSync(laptop.path(`${project.cwd}/out`)), 'the project is as it was')
    for (const host of [laptop, b, c]) t.notOk(existsSync(host.path('notes.txt')), `so is the rest of ${host.name}`)

    const again = await sweep('--metric out/results.json:val.fit --higher-is-better')
    t.match(again, { code: 0, text: /using the stored results of 6 trials[\s\S]*best mean: -- --rate 0\.3\n/ })
    isClose(t, read('means.csv')[0]!.mean, -(x + y + z) / 3, "the mean of a file's key")
    t.match(await sweep('--metric val_lost --lower-is-better'), { code: 1, text: /val_lost is missing in 6 trials.*printed .*val_loss/ })
  })

  await t.test('a script whose text hides its loop runs after a training job has refused it', { ...options }, async t => {
    const project = newProject()
    laptop.write({ [`${project.cwd}/main.py`]: 'import importlib\n\nimportlib.import_module("train")\n' })
    const wanted = await reference('--rate 0.3')
    const text = await laptop.output('mesh sweep main.py --vary rate=0.3 --metric val_loss --out runs/one', project)
    await laptop.output("mesh sweep train.py --vary rate=0.3 --metric 'out/*.json:val.fit' --higher-is-better --out runs/file", project)
    const { score } = await client.job(rowsOf(laptop.read(`${project.cwd}/runs/file/results.csv`))[0]!.job!)
    isClose(t, score?.value, -wanted, "a file's key in the job's status")
    isClose(t, rowsOf(laptop.read(`${project.cwd}/runs/one/results.csv`))[0]!.score, wanted, text)
    isClose(
      t,
      lastLossIn(await laptop.output('mesh train main.py --trainers 1 --out runs/two -- --rate 0.3', project)),
      wanted,
      'mesh train'
    )
    isClose(t, -JSON.parse(laptop.read(`${project.cwd}/out/results.json`)).val.fit, wanted, 'the file in the project')
    t.match(await laptop.run('mesh compare train.py --strategy allreduce --strategy gossip --python python', newProject()), {
      code: 2,
      text: /^error: train\.py:\d+: each trainer would run this training loop alone; .* the only way .* port the script \(docs\/train\/attach\.md\)\n$/
    })
  })

  await t.test('stopping a detached script frees all devices, and leaves its files in the project', { ...options }, async t => {
    const project = newProject()
    laptop.write({ '/tmp/hold-2': '' })
    const job = jobIn(await laptop.output('mesh python --detach --trainers 3 train.py --epochs 3', project))
    await until('the checkpoint', () => existsSync(laptop.path(`${project.cwd}/out/last.pt`)), JOB_TIMEOUT_MS)
    await laptop.output(`mesh stop ${job}`)
    rmSync(laptop.path('/tmp/hold-2'))
    t.match(await ending(job), { state: 'stopped', message: /^stopped$/ })
    const areFree = async () => (await client.status()).members.every(({ devices }) => devices.every(({ free }) => free))
    await until('the devices to be free', areFree, JOB_TIMEOUT_MS)
  })

  await t.test('a detached script continues from its own files, with its rows divided, when the laptop is off', { ...options }, async t => {
    const args = '--rate 0.3 --seed 1 --epochs 6'
    const wanted = await reference(args)
    laptop.write({ '/tmp/hold-1': '' })
    const job = jobIn(await laptop.output(`mesh python --detach --trainers 2 train.py ${args}`, newProject()))
    const hasCopy = async () =>
      (await b.run(`rm -rf early early.printed; mesh fetch ${job} --out early && ls early/project-files/out/last.pt`)).code === 0
    await until('the first checkpoint to leave the laptop', hasCopy, JOB_TIMEOUT_MS)
    laptop.powerOff()
    rmSync(laptop.path('/tmp/hold-1'))

    t.match(await ending(job), { state: 'done' })
    const log = await b.output(`mesh logs ${job}`)
    t.match(log, /starting at epoch 1 on [bc]\n[\s\S]*mesh: .* is divided: 8 of 16 rows here, 8 on cpu:0 of [bc]\b/)
    await b.output(`mesh fetch ${job} --out result`)
    isClose(t, -JSON.parse(b.read('result/project-files/out/results.json')).val.fit, wanted, 'the last loss')
    await until('all jobs to end', async () => (await client.jobs()).every(({ finished }) => finished !== undefined), JOB_TIMEOUT_MS)
  })

  await t.test('the laptop may be switched off as soon as the command has ended', { ...options }, async t => {
    laptop.powerOn()
    const { client: own } = await startNode(laptop, ['--python'])
    for (const node of [own, client])
      await until('the laptop to return', async () => (await node.status()).members.every(({ state }) => state === 'alive'))
    t.equal((await own.status()).peer, home!.peer)
    const wanted = await reference('')
    const job = jobIn(await laptop.output('mesh python --detach -m train', newProject()))
    laptop.powerOff()
    t.match(await ending(job), { state: 'done' })
    isClose(t, lastLossIn(await b.output(`mesh logs ${job}`)), wanted, 'the last loss')
  })
})
