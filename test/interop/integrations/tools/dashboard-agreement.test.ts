// starts processes
// The dashboard says the same about jobs, runs, actors and tokens as the node and the commands do.
import { utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import t from 'tap'
import { duration } from '../../../../web/dashboard/app/format.ts'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import {
  card,
  follow,
  MARKUP,
  open,
  options,
  photograph,
  press,
  readColumn,
  run,
  serve,
  skip,
  TOKEN,
  useBrowser,
  writeRun
} from '../../support/dashboard.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch', 'cloudpickle')
useBrowser(t)

t.test('a wrong token, a cut link and an old link get a message and the form, and the good token is kept', options(), async t => {
  const cluster = await Cluster.create(t)
  await writeRun(join(cluster.folder, 'run'), { name: 'mine', lr: 0.1, trainers: 1, steps: 3, loss: () => 1 })
  const { url, dashboard } = await serve(cluster, [join(cluster.folder, 'run')])
  const { page, problems } = await open(t, url)
  const showsRuns = () => card(page, 'Finished').getByRole('link', { name: 'mine' }).waitFor()
  const refuses = (text: RegExp) => page.getByRole('alert').getByText(text).waitFor()

  await page.getByLabel('Token').fill('wrong')
  await press(page, 'Continue')
  await refuses(/This token was not accepted. It is wrong/)
  t.equal(await page.getByRole('button', { name: 'Keep the saved token' }).count(), 0)
  await page.getByLabel('Token').fill(dashboard)
  await press(page, 'Continue')
  await showsRuns()

  await page.goto(`${url}/#token=${TOKEN.slice(0, 9)}…`)
  await refuses(/The link's token was not accepted. It is cut off/)
  await photograph(page, 'cut-link')
  await press(page, 'Keep the saved token')
  await showsRuns()

  await page.goto('about:blank')
  await page.goto(`${url}/#token=the-token-of-an-earlier-server`)
  await refuses(/no longer valid/)
  t.ok(await page.getByLabel('Token').isVisible())
  t.notMatch(page.url(), 'token')
  await page.reload()
  await showsRuns()

  await page.evaluate("localStorage.setItem('gradmesh.token', 'cut…')")
  await page.reload()
  await page.getByLabel('Token').waitFor()
  await page.goto(dashboard)
  await showsRuns()
  t.same(problems, [])
})

t.test('a deployment links to the log of an actor that is no longer active', options(), async t => {
  const cluster = await Cluster.create(t)
  const { client } = await cluster.join('first')
  const node = ['--node', join(cluster.folder, 'first')]
  const file = join(cluster.folder, 'greeter.ts')
  const definition = "actor('greeter', { idle: 500, calls: { greet: (_, text) => console.log(text) } })"
  await writeFile(file, `import { actor } from 'gradmesh'\nexport const Greeter = ${definition}\n`)
  t.match(await run(cluster, ['deploy', file, ...node]), /greeter/)
  await run(cluster, ['call', 'greeter/ann', 'greet', JSON.stringify(MARKUP), ...node])
  await until('the actor to be idle', async () => (await client.actors.actors()).every(({ address }) => address !== 'greeter/ann'))

  const { page, problems } = await open(t, (await serve(cluster, node)).dashboard)
  await follow(page, 'Actors')
  await follow(page, 'Log of greeter')
  await page.getByRole('log').getByText(MARKUP).waitFor()
  t.match(await page.getByRole('log').innerText(), 'greeter/ann')
  await photograph(page, 'actor-log')
  t.same(problems, [])
})

t.test('a run has the same state, step, duration and settings on its node and in its folder', options(), async t => {
  const cluster = await Cluster.create(t)
  // Commands find a node in this folder by themselves.
  const { client } = await cluster.join('gradmesh/node', ['--cpus', '2'])
  const node = ['--node', 'node']
  const runs = join(cluster.folder, 'runs')
  const train = (name: string, ...flags: string[]) => [
    ...['train', '--model', 'mlp?hidden=16', '--data', 'digits?train=800&test=50', '--batch', '8', '--lr', '0.002', '--trainers', '2'],
    ...['--strategy', 'gossip', '--name', name, ...flags, ...node]
  ]
  const { page: ofNode, problems } = await open(t, (await serve(cluster, node)).dashboard)

  const follower = cluster.command(train('orphan', '--epochs', '10000', '--out', join(runs, 'orphan')))
  await until('the first epoch', () => /epoch 1: /.test(follower.output()))
  follower.child.kill('SIGKILL')
  await ended(follower.child)
  await run(cluster, train('queued', '--epochs', '2', '--priority', '0', '--detach'))
  const longAgo = new Date(Date.now() - 180_000)
  await utimes(join(runs, 'orphan', 'metrics.jsonl'), longAgo, longAgo)
  const { page: ofFolders } = await open(t, (await serve(cluster, [runs])).dashboard)

  await t.test('a folder that nobody follows has the state of the local node', async t => {
    await card(ofFolders, 'Unfinished')
      .getByText(/this folder ends at step \d+; to update it, run: mesh fetch /)
      .waitFor()
    t.same(await readColumn(card(ofFolders, 'Unfinished'), 'State'), ['running'])
    await photograph(ofFolders, 'orphan')
    const status = await until('a verdict', async () => /^JOB[\s\S]*speed: [\s\S]*/.exec(await run(cluster, ['status', ...node]))?.[0])
    t.match(status, /orphan +running[\s\S]*machines: 2 × [\s\S]*speed: [\s\S]*queued +waiting[\s\S]*HOST/)
    await client.stop('orphan')
    await card(ofFolders, 'Finished').getByText('stopped', { exact: true }).waitFor()
    t.same(await readColumn(card(ofFolders, 'Finished'), 'Step'), [(await client.job('orphan')).step.toLocaleString('en')])
  })

  const freedAt = (await client.job('orphan')).finished!
  await until('the queued job to end', async () => (await client.job('queued')).state === 'done')
  await run(cluster, train('followed', '--epochs', '2', '--priority', '0', '--out', join(runs, 'followed')))
  await run(cluster, ['fetch', 'queued', '--out', join(runs, 'queued'), ...node])
  const [queued, followed] = [await client.job('queued'), await client.job('followed')]

  await t.test('a duration leaves out the wait in the queue', async t => {
    const { runSeconds = 0, finished = 0, submitted } = queued
    // Each of the two trainers has a hundred batches of at least 20 ms.
    t.ok(runSeconds >= 2 && runSeconds <= (finished - freedAt) / 1000, `${runSeconds} s of ${(finished - submitted) / 1000} s`)
  })

  await t.test('a fetched run and a followed one have the steps and durations of their jobs, and equal settings', async t => {
    for (const [page, ids] of [
      [ofNode, [queued.job, followed.job]],
      [ofFolders, ['queued', 'followed']]
    ] as const) {
      await follow(page, 'Compare')
      await page.goto(`${page.url()}?run=${ids.join('&run=')}`)
      await until('two runs', async () => (await readColumn(card(page, 'Results'), 'Duration')).length === 2)
      t.same(await readColumn(card(page, 'Results'), 'Duration'), [queued.runSeconds, followed.runSeconds].map(duration))
      t.same(await card(page, 'Results').locator('th').allInnerTexts(), ['Run', 'State', 'Test loss', 'Accuracy', 'Duration'])
      await photograph(page, `compare-${ids[0]}`)
      await page.goto(page.url().replace(/#.*/, '#/'))
      t.same((await readColumn(card(page, 'Finished'), 'Step')).slice(0, 2), [followed.step, queued.step].map(String))
    }
  })

  await t.test('the log of every trainer has the lines of mesh logs', async t => {
    const printed = (await run(cluster, ['logs', 'followed', '--all-trainers', ...node])).trim().split('\n')
    const expected = printed.filter(line => !/ samples\/s |^(speed|advice): /.test(line))
    await follow(ofNode, 'followed')
    await follow(ofNode, 'Logs')
    await press(ofNode, 'Every trainer')
    await ofNode.getByRole('button', { name: 'Every trainer', pressed: true }).waitFor()
    await ofNode.getByRole('log').getByText('done', { exact: true }).waitFor()
    const shown = await ofNode.getByRole('log').locator('p').allInnerTexts()
    t.ok(expected.length >= 6, printed.join('\n'))
    t.same(
      expected.filter(line => !shown.some(text => line.endsWith(text))),
      []
    )
    await photograph(ofNode, 'logs')
  })
  t.same(problems, [])
})

const DIVIDED = `import sys, time, torch
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 1))
for step in range(12):
    model(torch.ones(8, 64)).sum().backward()
print("trained", flush=True)
if sys.argv[1] == "exit":
    sys.exit("${MARKUP}")
time.sleep(600)
`

t.test(
  'a job of mesh python shows what it has divided, and how its script has ended',
  { ...options(), skip: skip || python.skip },
  async t => {
    const cluster = await Cluster.create(t)
    await cluster.join('first', ['--python', python.path])
    await cluster.join('second', ['--python', python.path])
    await cluster.members(2)
    const [first, second] = ['first', 'second'].map(name => ['--node', join(cluster.folder, name)])
    const script = join(cluster.folder, 'train.py')
    await writeFile(script, DIVIDED)
    const start = (name: string) =>
      cluster.command(['python', '--python', python.path, '--trainers', '2', '--name', name, ...first, script, name])
    const { page, problems } = await open(t, (await serve(cluster, second)).dashboard)

    const waiting = start('interrupt')
    await follow(page, 'interrupt')
    await page.locator('.stats').getByText('Divided work').waitFor()
    t.match(await page.locator('.stats').innerText(), /Devices\s+2\s+Divided calls\s+\d+ of \d+\s+Divided work\s+\d+% of a step/)
    await page.getByText(/Devices: the script's own, cpu:0 of .*second/).waitFor()
    await until('the loop to end', () => waiting.output().includes('trained'))
    waiting.child.kill('SIGINT')
    await ended(waiting.child)
    await page.getByRole('heading', { level: 1 }).getByText('stopped').waitFor()
    await page
      .getByRole('log')
      .getByText(/^mesh: divided \d+ of 12 calls/)
      .waitFor()
    const lines = await page.getByRole('log').locator('p').allInnerTexts()
    t.same(
      lines.filter(line => line.startsWith('mesh: ')),
      waiting.output().match(/^mesh: .*/gm)
    )
    await photograph(page, 'python-job')

    await ended(start('exit').child)
    await follow(page, 'Jobs')
    await card(page, 'Finished').getByText(`its script has exited: ${MARKUP}`).waitFor()
    t.same(await readColumn(card(page, 'Finished'), 'State'), ['failed', 'stopped'])
    t.same(await readColumn(card(page, 'Finished'), 'Devices'), ['2', '2'])
    await photograph(page, 'python-jobs')
    const listed = await run(cluster, ['jobs', '--state', 'failed', ...second])
    t.match(listed, /exit +failed[\s\S]*divided \d+ of 12 calls, \d+ % of a step's work\n +devices: the script's own, cpu:0 of /)
    t.same(problems, [])
  }
)
