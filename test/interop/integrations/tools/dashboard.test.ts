// starts processes

import { appendFile, mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Page } from 'playwright-core'
import t from 'tap'
import type { Link, NodeStatus } from '../../../../web/api-types.ts'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { Cluster, ended, spec, until } from '../../../processes/cluster.ts'
import { serveWithTokens } from '../../../web/people.ts'
import { launchChromium } from '../../support/chromium.ts'
import {
  card,
  command,
  follow,
  MARKUP,
  open,
  options,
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

useBrowser(t)

/** Counts the tables and the reasons that are wider than their room. */
function countCutOff(page: Page): Promise<number> {
  return page.evaluate("[...document.querySelectorAll('.scroll, .note p')].filter(box => box.scrollWidth > box.clientWidth).length")
}

/** Points at a fraction of a chart's width, once its data has arrived, and returns the tooltip's text. */
async function readChart(page: Page, title: string, fraction: number): Promise<string> {
  await page.locator('.charts[aria-busy=false]').waitFor()
  const area = card(page, title).locator('.u-over')
  const { width } = (await area.boundingBox())!
  await area.hover({ position: { x: width * fraction, y: 20 } })
  return (await card(page, title).locator('.tooltip').innerText()).replace(/\s+/g, ' ')
}

t.test('finished runs are shown without a node', options(), async t => {
  const cluster = await Cluster.create(t)
  const runs = join(cluster.folder, 'runs')
  await writeRun(join(runs, 'a #1'), { name: MARKUP, lr: 0.1, trainers: 2, steps: 21, loss: step => 22 - step })
  await writeRun(join(runs, 'b'), { name: 'diverged', lr: 0.5, trainers: 1, steps: 21, loss: step => (step > 18 ? Number.NaN : 100) })
  await writeFile(join(runs, 'a #1', 'model.onnx'), 'the weights')
  const classes = [MARKUP, 'dog'].map(name => ({ name, precision: 0.5, recall: 0.5, f1: 0.5, support: 4 }))
  await writeFile(
    join(runs, 'a #1', 'test.json'),
    JSON.stringify({
      samples: 8,
      loss: 0.5,
      classes,
      confusion: [
        [3, 1],
        [0, 4]
      ]
    })
  )
  const server = await serve(cluster, [runs])
  const { page, problems } = await open(t, server.url)

  await page.getByLabel('Token').fill(TOKEN)
  await page.keyboard.press('Enter')
  await follow(page, MARKUP)
  t.equal(await page.getByRole('heading', { level: 1 }).innerText(), `${MARKUP} done`, 'markup in a name stays text')
  t.match(await page.locator('.stats').innerText(), /Test accuracy\s+87\.5%/)
  t.equal(await page.getByRole('button', { name: 'Stop' }).count(), 0)
  t.match(await readChart(page, 'Loss', 0.5), 'Step 11 Training raw 11 12.46', 'the tooltip has the raw and the smoothed loss')

  await page.getByRole('slider').fill('0')
  await press(page, 'Time')
  await press(page, 'Log')
  await page.reload()
  t.match(await readChart(page, 'Loss', 0.25), 'Time 5s Training 16', 'the URL holds the settings')
  await press(page, 'Step')
  await readChart(page, 'Loss', 0.45)
  await card(page, 'Loss').getByRole('application').press('+')
  await page.getByRole('button', { name: 'Reset zoom' }).waitFor()
  t.match(await readChart(page, 'Loss', 0.01), 'Step 6 Training 16', 'the keyboard zooms in')

  await follow(page, 'Timeline')
  await card(page, 'Events').getByText(MARKUP).waitFor()
  t.equal(await page.locator('main img, main b').count(), 0, 'no text has become an element')
  await follow(page, 'Results')
  t.equal(await page.getByTitle(`${MARKUP} predicted as dog: 1 of 4`).innerText(), '1', 'the rows of the confusion matrix are the labels')
  await follow(page, 'Files')
  const [download] = await Promise.all([page.waitForEvent('download'), follow(page, 'model.onnx')])
  t.equal(await readFile(await download.path(), 'utf8'), 'the weights')

  await follow(page, 'Compare')
  t.match(await readChart(page, 'Training loss', 0.5), `diverged 100 ${MARKUP} raw 11`, 'the runs share a chart')
  t.match(await card(page, 'Training loss').innerText(), 'NaN or infinite: 3')
  t.same(
    (await card(page, 'Results').locator('th').allInnerTexts()).slice(2),
    ['lr', 'Test loss', 'Accuracy', 'Duration'],
    'only the setting that differs is listed'
  )

  await page.setViewportSize({ width: 360, height: 700 })
  await until('the page to fit', () => page.evaluate<boolean>('document.documentElement.scrollWidth <= 360'))

  server.child.kill('SIGKILL')
  await ended(server.child)
  await page.getByRole('alert').filter({ hasText: 'The connection is lost' }).waitFor()
  t.ok(await card(page, 'Training loss').isVisible(), 'the charts stay while the server is away')
  await serve(cluster, [runs], new URL(server.url).port)
  await page.getByRole('alert').waitFor({ state: 'detached' })
  t.same(problems, [])
})

t.test("scripts' arguments and logged values are columns that sort, and nothing is cut off", options(), async t => {
  const cluster = await Cluster.create(t)
  const runs = join(cluster.folder, 'runs')
  const reason = `RuntimeError: ${'the shapes cannot be multiplied, '.repeat(12)}see ${'/folder'.repeat(50)}`
  const perClass = Object.fromEntries(Array.from({ length: 40 }, (_, i) => [`recall_of_class_${i}`, 0.5]))
  for (const [name, lr, loss] of [
    ['a', '0.01', null],
    ['b', '3e-4', 0.75],
    ['c', '0.002', 0.25]
  ] as const) {
    await writeRun(join(runs, name), { name, lr: 1, trainers: 1, steps: 3, loss: () => 1 })
    const script = spec({ name, model: 'train.py', scriptArgs: ['--tag', MARKUP, '--lr', lr] })
    await writeFile(join(runs, name, 'config.json'), JSON.stringify({ spec: script }))
    const events = [
      { type: 'values', step: 1, values: { ...perClass, eval_loss: 9 } },
      { type: 'values', step: 3, values: { eval_loss: loss } },
      ...(loss === null ? [{ type: 'state', state: 'failed', message: reason }] : [])
    ]
    await appendFile(join(runs, name, 'metrics.jsonl'), events.map(event => `${JSON.stringify(event)}\n`).join(''))
  }
  const { page, problems } = await open(t, (await serve(cluster, [runs])).dashboard)
  const finished = card(page, 'Finished')
  for (const text of [reason, 'NaN', '0.75', '0.25']) await finished.getByText(text, { exact: true }).waitFor()
  t.equal(await countCutOff(page), 0)
  await press(page, '--lr')
  t.same(await readColumn(finished, '--lr'), ['3e-4', '0.002', '0.01'])
  await press(page, 'eval_loss')
  t.same(await readColumn(finished, 'eval_loss'), ['0.25', '0.75', 'NaN'])

  await page.getByRole('button', { name: /Show \d+ more columns/ }).click()
  t.same(await readColumn(finished, '--tag'), [MARKUP, MARKUP, MARKUP])
  await press(page, 'Show only the columns that fit')
  await page.getByLabel('Columns').fill('lr class_39')
  await page.getByLabel('Filter').fill('lr=3e-4')
  await page.reload()
  t.same(await readColumn(finished, 'recall_of_class_39'), ['0.5'], 'the URL holds the columns and the filter')

  await follow(page, 'Compare')
  await press(page, 'eval_loss')
  t.same(await readColumn(card(page, 'Results'), '--lr'), ['0.002', '3e-4', '0.01'])
  t.notMatch(await card(page, 'Results').innerText(), /--tag|scriptArgs/)
  t.equal(await countCutOff(page), 0)
  t.same(problems, [])
})

t.test('a million points of 100 trainers are reduced, and zooming finds a single step again', options(), async t => {
  const cluster = await Cluster.create(t)
  const run = join(cluster.folder, 'large')
  await writeRun(run, { name: 'large', lr: 0.1, trainers: 100, steps: 10_000, loss: step => (step === 5000 ? 77 : 1) })
  const { dashboard, url } = await serve(cluster, [run])
  const { page, problems } = await open(t, dashboard)
  await follow(page, 'large')
  t.notMatch(page.url(), TOKEN)
  await card(page, 'Test accuracy').waitFor()

  const [response] = await Promise.all([page.waitForResponse(/by=trainer/), press(page, 'Per trainer')])
  t.ok((await response.body()).length < 2 ** 20, 'the browser receives less than a megabyte')
  t.match(await readChart(page, 'Training loss', 0.9), /Trainer 0 1 .* and 90 more/)

  await page.goto(`${url}/#/jobs/large?smoothing=0&from=4980&to=5020`)
  await card(page, 'Loss').waitFor()
  await readChart(page, 'Loss', 0.25)
  await page.mouse.down()
  await readChart(page, 'Loss', 0.75)
  await page.mouse.up()
  await page.waitForURL(/from=49(89|90)/)
  await until('the spike', async () => (await readChart(page, 'Loss', 0.5)) === 'Step 5,000 Training 77')

  await follow(page, 'Trainers')
  await card(page, 'Trainers').waitFor()
  t.equal(await card(page, 'Trainers').locator('tbody tr').count(), 100)
  t.same(problems, [])
})

t.test('the page follows a job while a node is killed, and stops the job', options(), async t => {
  const cluster = await Cluster.create(t)
  const first = await cluster.join('first')
  const second = await cluster.join('second')

  const victim = await cluster.join('third')
  await cluster.members(3)
  const { dashboard } = await serve(cluster, ['--node', join(cluster.folder, 'first')])
  const { page, problems } = await open(t, dashboard)
  await page.getByText('No jobs yet').waitFor()

  const small = { data: 'digits?train=200&test=50', epochs: 100_000, evaluateEvery: 1000, checkpointEvery: 100_000 }
  const { job } = await first.client.submit(spec({ ...small, name: MARKUP, trainers: { min: 2, max: 3 } }))
  await first.client.submit(spec({ ...small, name: 'queued', trainers: 9, wait: true }))
  await card(page, 'Queue').getByRole('link', { name: 'queued' }).waitFor()
  await card(page, 'Running').getByRole('link', { name: MARKUP }).click()
  await follow(page, 'Trainers')
  await card(page, 'Trainers').getByText('Trainer 2').waitFor()
  await card(page, 'Trainers')
    .getByText(/^\d+%$/)
    .first()
    .waitFor()
  await page.getByText(/Speed: 3 machines train .* alone/).waitFor()
  t.equal(await countCutOff(page), 0)
  await follow(page, 'Mesh')
  await card(page, 'Links')
    .getByText(/Shared memory|TCP/)
    .first()
    .waitFor()

  const rowOf = (name: string) =>
    card(page, 'Nodes')
      .getByRole('row')
      .filter({ hasText: `/${name} (` })
  await rowOf('third')
    .getByText(/% of [\d.]+ core/)
    .waitFor()
  t.match(await rowOf('third').innerText(), /(\s+[\d.]+ \w+ of [\d.]+ \w+){2}\s+in\s.*bit\/s\s+out\s.*bit\/s/)
  t.equal(await countCutOff(page), 0)

  await victim.kill()
  await rowOf('third').getByText('dead', { exact: true }).waitFor()
  await card(page, 'Nodes').getByRole('link', { name: MARKUP }).first().click()
  await follow(page, 'Timeline')
  await card(page, 'Events')
    .getByText(/Trainer \d.* lost/)
    .first()
    .waitFor()
  await follow(page, 'Charts')
  await card(page, 'Learning rate').waitFor()
  const lastStep = async () => Number(/Step ([\d,]+)/.exec(await readChart(page, 'Throughput', 0.99))![1].replaceAll(',', ''))
  const before = await lastStep()
  await until('the curve to grow', async () => (await lastStep()) > before)

  const state = async () => (await first.client.status()).jobs.find(status => status.job === job)?.state
  await press(page, 'Stop')
  await page.keyboard.press('Enter')
  await page.getByRole('dialog').waitFor({ state: 'hidden' })
  t.notMatch(await state(), /stop/, "the dialog's default is to cancel")
  await press(page, 'Stop')
  await press(page, 'Stop job')
  await page.getByRole('heading', { level: 1 }).getByText('stopped').waitFor()
  t.equal(await state(), 'stopped')

  await first.client.drain(second.peer)
  await follow(page, 'Mesh')
  await rowOf('second').getByText('draining').waitFor()
  await card(page, 'Nodes')
    .getByText(/is not running; start it/)
    .waitFor()

  // One machine cannot run 100 nodes, so the page gets copies of a real member, with links between all of them.
  const status: NodeStatus = await first.client.status()
  const self = status.members.find(member => member.self)!
  const members = Array.from({ length: 100 }, (_, i) => ({ ...self, peer: `peer${i}`, host: `host${i}`, self: false }))
  const links = members.flatMap((a, i) =>
    members.slice(0, i).map((b): Link => ({ job, from: b.peer, to: a.peer, transport: 'rdma', channels: 1 }))
  )
  await page.route('**/v1/status', route => route.fulfill({ json: { ...status, members } }))
  await page.route('**/v1/links', route => route.fulfill({ json: links }))
  const use = { memory: { usedBytes: 1, totalBytes: 2 }, gpus: [{ id: 'gpu:0', utilization: 0.97, memoryBytes: 2 ** 30 }] }
  await page.route('**/v1/resources', route =>
    route.fulfill({
      json: [
        { peer: 'peer0', use },
        { peer: 'peer1', problem: 'no answer' }
      ]
    })
  )
  await card(page, 'Nodes').getByText('no answer', { exact: true }).waitFor()
  t.match(await readColumn(card(page, 'Nodes'), 'GPUs'), [/gpu:0\s+97%\s+1 GiB/, '–'])
  await card(page, 'Links').getByText('100 of 4,950').waitFor()
  await page.getByLabel('Filter nodes').fill('host42')
  await follow(page, 'host42')
  await card(page, 'Links of host42').waitFor()
  t.equal(await card(page, 'Links of host42').locator('tbody tr').count(), 99)
  t.same(problems, [])
})

t.test('a resumed run is one row with one curve, and a test shows its accuracy, its ROC curve and its mistakes', options(), async t => {
  const cluster = await Cluster.create(t)
  const { client } = await cluster.join('first')
  const node = join(cluster.folder, 'first')
  const [data, out] = [join(cluster.folder, 'table.csv'), join(cluster.folder, 'run')]
  const rows = Array.from({ length: 400 }, (_, i) => `${i % 20},${(i % 20 < 10) !== (i % 7 === 0) ? 'low' : 'high'}\n`)
  await writeFile(data, `x,label\n${rows.join('')}`)
  const mesh = async (...args: string[]) => {
    const { child, output } = cluster.command([...args, '--node', node])
    await ended(child)
    t.equal(child.exitCode, 0, output())
  }
  await mesh('train', '--model', 'mlp?hidden=4', '--data', data, '--test-fraction', '0.2', '--batch', '8', '--epochs', '1', '--out', out)
  await mesh('train', '--resume', out, '--epochs', '2')
  await mesh('test', out)
  const [first, second] = await client.jobs()
  t.same([second.resumes, second.testLoss], [{ job: first.job, step: first.step }, second.loss])
  const { page, problems } = await open(t, (await serve(cluster, ['--node', node])).dashboard)

  const finished = card(page, 'Finished').locator('tbody tr:not(.note)')
  await finished.filter({ hasText: 'test ·' }).getByText('%').waitFor()
  t.equal(await finished.count(), 2)
  await finished
    .filter({ hasText: `resumed at step ${first.step}` })
    .getByRole('link')
    .click()
  t.ok(Number(/Step (\d+)/.exec(await readChart(page, 'Loss', 0.01))![1]) < first.step, 'the curve begins in the first job')
  await page.getByRole('link', { name: first.job }).waitFor()
  await follow(page, 'Jobs')
  await finished.filter({ hasText: 'test ·' }).getByRole('link').click()
  await card(page, 'ROC curve').locator('polyline').waitFor()
  t.match(await card(page, 'Wrongly predicted samples').locator('tbody tr').first().innerText(), /^\d+\s+(low\s+high|high\s+low)/)
  t.same(problems, [])
})

t.test('only the owner of a job and admins are offered Stop', options(), async t => {
  const { node, server, person } = await serveWithTokens(t, { events: [] })
  node.jobs = async () => [await node.job('job-1')]
  const people = { rita: 'read', bob: 'submit', alice: 'submit', olga: 'admin' } as const
  const offered: string[] = []
  for (const [name, role] of Object.entries(people)) {
    const { page } = await open(t, `${server.url}/#token=${person(name, role).token}`)
    await follow(page, 'job-1')
    await page.getByRole('navigation', { name: 'Views of the job' }).waitFor()
    if ((await page.getByRole('button', { name: 'Stop', exact: true }).count()) > 0) offered.push(name)
  }
  t.same(offered, ['alice', 'olga'])
})

t.test("a chart's axis is wide enough for its labels", options(), async t => {
  const cluster = await Cluster.create(t)
  const run = join(cluster.folder, 'slow')
  await writeRun(run, { name: 'slow', lr: 0.1, trainers: 1, steps: 10, loss: () => 1 })
  const metrics = join(run, 'metrics.jsonl')
  await writeFile(metrics, (await readFile(metrics, 'utf8')).replaceAll('"computeMs":3', '"computeMs":160000'))
  const { page } = await open(t, (await serve(cluster, [run])).dashboard)
  // This records the left edge of each label, which is drawn to the left of its position.
  await page.evaluate(`{
    const { fillText } = CanvasRenderingContext2D.prototype
    window.edges = {}
    CanvasRenderingContext2D.prototype.fillText = function (text, x, y) {
      edges[text] = x - this.measureText(text).width
      fillText.call(this, text, x, y)
    }
  }`)
  await follow(page, 'slow')
  await until('the axis to be drawn', () => page.evaluate<boolean>('"150,000 ms" in edges'))
  t.ok((await page.evaluate<number>('edges["150,000 ms"]')) >= 0)
})

const python = findPython('torch')

t.test(
  'the page of a script shows its output and its files, and no figures that it lacks',
  { ...options(), skip: skip || python.skip },
  async t => {
    const cluster = await Cluster.create(t)
    const { client } = await cluster.join('first', ['--python', python.path])
    const project = join(cluster.folder, 'project')
    await mkdir(project)
    const saves = 'pathlib.Path(os.environ["GRADMESH_CHECKPOINT_DIR"], "last.pt").touch(); pathlib.Path("score.txt").write_text("0.9")'
    await writeFile(join(project, 'train.py'), `import os, pathlib, time\n${saves}\nprint("${MARKUP}")\ntime.sleep(600)\n`)
    const { job } = await client.submit({ kind: 'script', project, script: 'train.py', env: { TOKEN: 'xyzzy' } } as never)
    const { dashboard } = await serve(cluster, ['--node', join(cluster.folder, 'first')])
    const { page, problems } = await open(t, dashboard)

    await card(page, 'Running').getByText('script · train.py').waitFor()
    await follow(page, job)
    await page.getByRole('log').getByText(`[rank 0] ${MARKUP}`).waitFor()
    await page.locator('.stats').getByText('Memory').waitFor()
    t.same(await page.locator('.stats dt').allInnerTexts(), ['Processes', 'Nodes', 'Elapsed', 'Memory', 'Disk'])
    t.equal(await page.getByRole('progressbar').count(), 0)
    await follow(page, 'Timeline')
    await card(page, 'Events').getByText('Generation 1').waitFor()
    t.notMatch(await page.locator('main').innerText(), /step/i)
    await follow(page, 'Files')
    await card(page, 'Files').getByText(`mesh fetch ${job} --out DIR`).waitFor()
    t.notMatch(await card(page, 'Files').innerText(), 'environment.json')
    await card(page, 'Files').getByText('project-files/score.txt').waitFor()
    const [download] = await Promise.all([page.waitForEvent('download'), follow(page, 'project-files/score.txt')])
    t.equal(await readFile(await download.path(), 'utf8'), '0.9')
    await follow(page, 'Settings')
    t.match(await card(page, 'Settings').innerText(), /env\.TOKEN\s+\(not stored\)/)
    await press(page, 'Stop')
    await press(page, 'Stop job')
    await page.getByRole('heading', { level: 1 }).getByText('stopped').waitFor()
    t.same(problems, [])
  }
)

t.test(
  "the list shows a script's arguments, loss, score and logged values, from a node and from its run folder",
  { ...options(), skip: skip || python.skip },
  async t => {
    const cluster = await Cluster.create(t)
    await cluster.join('first', ['--python', python.path])
    const [script, runs, node] = ['project/train.py', 'runs', 'first'].map(name => join(cluster.folder, name)) as [string, string, string]
    await mkdir(join(cluster.folder, 'project'))
    await writeFile(
      script,
      `import torch, gradmesh
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(4, 1))):
        for x in step:
            (0 * model(x) + 1.25).mean().backward()
        optimizer.step()
    job.log({"bleu": 31.5})
    job.score(0.625, "f1", higher_is_better=True)
`
    )
    await ended(cluster.command(['train', script, '--node', node, '--out', join(runs, 'one'), '--', '--depth', '4']).child)
    for (const source of [['--node', node], [runs]]) {
      const { page, problems } = await open(t, (await serve(cluster, source)).dashboard)
      await card(page, 'Finished').getByText('f1 0.625').waitFor()
      t.match(await card(page, 'Finished').innerText(), /Training loss\s+Score[\s\S]*\s1\.250*\s+f1 0\.625/i)
      t.same(await readColumn(card(page, 'Finished'), 'bleu'), ['31.5'])
      t.same(await readColumn(card(page, 'Finished'), '--depth'), ['4'])
      t.same(problems, [])
    }
    const { job } = JSON.parse(await readFile(join(runs, 'one', 'config.json'), 'utf8'))
    await run(cluster, ['fetch', job, '--node', node, '--out', join(runs, 'fetched')])
    const { page } = await open(t, (await serve(cluster, [runs])).dashboard)
    await follow(page, 'Compare')
    await until('the values of both', async () => (await readColumn(card(page, 'Results'), 'bleu')).join() === '31.5,31.5')
    const titles = await card(page, 'Results').locator('th').allInnerTexts()
    t.same(titles, ['Run', 'State', 'Training loss', 'Score', 'bleu', 'f1', 'Duration'], 'no setting differs')
  }
)

const TWO_HOSTS = `import os, time, torch, gradmesh
print("the script has started")
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(10_000):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(40, 1), 4)):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.1)
    job.log({"val_accuracy": 0.875, "unused": 0})
    if job.mean(float(os.path.exists("/tmp/end"))) > 0:
        break
`

t.test(
  'a run shows its commit, its own result, each line once, and a power cut',
  { ...options(), skip: skip || python.skip || networkUnavailable() },
  async t => {
    const network = new Network(t, { python: python.path })
    const [a, b] = ['a', 'b'].map(name => network.addHost(name))
    await startMesh([a, b], ['--python'])
    const cwd = 'project'
    a.write({ 'project/train.py': '' })
    await a.output('git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm first', { cwd })
    const commit = (await a.output('git rev-parse HEAD', { cwd })).trim()
    a.write({ 'project/train.py': TWO_HOSTS })
    const training = a.start('mesh train train.py --trainers 2 --name mine --out runs/mine', { cwd })
    await training.waitFor(/epoch 2: /)

    const onHost = await launchChromium(command, a)
    const openRun = async (source: string): Promise<Page> => {
      const [line] = await a.start(`mesh ui --json --port 0 ${source}`, { cwd }).waitFor(/^\{.*"dashboard".*\n/m)
      const page = await onHost.newPage()
      await page.goto(JSON.parse(line).dashboard)
      await follow(page, 'mine')
      await card(page, 'metrics/val_accuracy').waitFor()
      await page.locator('.stats').getByText('0.875').waitFor()
      t.match(await page.locator('.heading').innerText(), `commit ${commit.slice(0, 8)} with changes`)
      for (const title of ['Staleness', 'metrics/unused']) t.equal(await card(page, title).count(), 0, title)
      await follow(page, 'Logs')
      await page.getByRole('log').getByText('started 2 trainers on a and b').waitFor()
      return page
    }
    const showsLoss = async (page: Page): Promise<void> => {
      await page
        .getByRole('log')
        .getByText(/^lost b/)
        .waitFor()
      await follow(page, 'Trainers')
      t.equal(await card(page, 'Trainers').locator('.badge').innerText(), 'lost')
    }
    try {
      // Each node keeps its own events, so those of b can be read only before its power is cut.
      const live = await openRun('')
      const started = live.getByRole('log').getByText('the script has started')
      t.equal(await started.count(), 1)
      await press(live, 'Every trainer')
      await started.nth(1).waitFor()
      await press(live, 'Main trainer')
      b.powerOff()
      await showsLoss(live)

      a.write({ '/tmp/end': '' })
      t.match(await training.ended, { code: 0 })
      t.same(JSON.parse(a.read('project/runs/mine/config.json')).revision, { commit, hasChanges: true })
      await showsLoss(await openRun('runs'))
    } finally {
      await onHost.close()
    }
  }
)
