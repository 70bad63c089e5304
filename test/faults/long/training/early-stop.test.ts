// starts processes
import { globSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { openTrainedModel } from '../../../../inference/index.ts'
import { evaluatorOf } from '../../../../jobs/coordinator/group.ts'
import { RunFolder } from '../../../../library/run-folder.ts'
import type { JobEvent } from '../../../../node/service-types.ts'
import { Cluster, spec, until, Watch } from '../../../processes/cluster.ts'

/** The test labels are the opposite of the training labels, so the first evaluation is the best one. */
function writeData(folder: string): string {
  const table = (flip: number) => `x,label\n${Array.from({ length: 128 }, (_, i) => `${(i % 2) + i / 1000},${(i + flip) % 2}\n`).join('')}`
  writeFileSync(join(folder, 'train.csv'), table(0))
  writeFileSync(join(folder, 'test.csv'), table(1))
  return `${join(folder, 'train.csv')}?test-data=${join(folder, 'test.csv')}`
}

const evaluationsOf = (events: JobEvent[]) => events.filter(event => event.type === 'evaluation')

for (const strategy of ['allreduce', 'gossip']) {
  t.test(`${strategy}: a job keeps its best model when the evaluator dies and when it is resumed`, { timeout: 240_000 }, async t => {
    const cluster = await Cluster.create(t, { batchMs: 40 })
    for (const name of ['a', 'b', 'c']) await cluster.join(name)
    await cluster.members(3)
    const settings = { data: writeData(cluster.folder), strategy, trainers: { min: 1, max: 2 }, batch: 4, epochs: 1000, lr: 0.001 }
    const { job } = await cluster.nodes[0]!.client.submit(spec({ ...settings, earlyStop: 500 }))
    const { members } = await until('two trainers', async () => {
      const status = await cluster.nodes[0]!.client.job(job)
      return status.members.length === 2 ? status : undefined
    })
    const evaluator = evaluatorOf(
      job,
      members.map(member => member.trainer)
    )
    const victim = cluster.nodes.find(node => members.some(member => member.trainer === evaluator && member.peer === node.peer))!
    const { client } = cluster.nodes.find(node => node !== victim)!
    const watch = new Watch(client, job)
    await until('three evaluations', () => evaluationsOf(watch.events).length >= 3)
    const copies = (name: string) => globSync(`${name}/**/${job}/checkpoints/*/manifest.json`, { cwd: cluster.folder }).length
    await until('copies of their checkpoints', () => cluster.nodes.every(node => copies(node.name) >= 3))
    await victim.kill()
    const before = evaluationsOf(watch.events).length
    await until('another evaluator', () => evaluationsOf(watch.events).length >= before + 2)
    await client.stop(job)
    await watch.over
    const best = evaluationsOf(watch.events).reduce((a, b) => (b.loss < a.loss ? b : a))
    t.ok(evaluationsOf(watch.events).indexOf(best) < before, 'the best model is one that the dead evaluator found')

    const run = join(cluster.folder, 'run')
    const folder = RunFolder.create(run)
    t.teardown(() => folder.close())
    await until('a checkpoint', async () => (await folder.finish(client, job, false)) && folder.checkpoint)
    const patience = evaluationsOf(watch.events).length + 2
    const resumed = await client.submit(spec({ ...settings, earlyStop: patience, resume: run }))
    const second = new Watch(client, resumed.job)
    await second.over
    t.match(await client.job(resumed.job), { state: 'done', loss: best.loss, accuracy: best.accuracy })
    t.ok(evaluationsOf(second.events).length < patience, 'the evaluations before the resume count')

    await folder.finish(client, resumed.job, true)
    const { onnx, description } = await openTrainedModel(run)
    if (strategy === 'allreduce') t.equal(onnx.metadata['step'], String(best.step))
    t.same(JSON.parse(readFileSync(join(run, 'model.description.json'), 'utf8')), description)
  })
}
