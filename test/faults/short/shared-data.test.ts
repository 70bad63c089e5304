// starts processes
import { mkdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { noise } from '../../datasets/storage/contract.ts'
import { Cluster, ended, jsonLines, until, Watch } from '../../processes/cluster.ts'

const ROWS = 1600
const COLUMNS = 100

t.test('nodes train on data that only the submitter has, and a joiner gets it from a peer', async t => {
  const cluster = await Cluster.create(t)
  const [data, nothing] = ['data', 'nothing'].map(name => join(cluster.folder, name))
  for (const folder of [data, nothing]) mkdirSync(folder)
  const values = noise(ROWS * COLUMNS)
  const rows = Array.from({ length: ROWS }, (_, i) => [...values.subarray(i * COLUMNS, (i + 1) * COLUMNS), i % 2 ? 'odd' : 'even'].join())
  const header = [...Array.from({ length: COLUMNS }, (_, i) => `x${i}`), 'target'].join()
  writeFileSync(join(data, 'table.csv'), [header, ...rows].join('\n'))

  const owner = await cluster.join('owner', ['--data-root', data])
  const peer = await cluster.join('peer', ['--data-root', nothing])
  await cluster.members(2)
  const flags = ['--model', 'mlp?hidden=4', '--batch', '50', '--epochs', '100000', '--detach', '--json', '--share-data']
  const uri = `${join(data, 'table.csv')}?label=target&test-fraction=0.1`
  const submission = cluster.command(['train', '--node', join(cluster.folder, 'owner'), '--data', uri, ...flags])
  await ended(submission.child)
  t.equal(submission.child.exitCode, 0, submission.child.exitCode ? submission.output() : 'the job is submitted')
  const { job } = jsonLines(submission.output()).find(line => line.type === 'submitted')
  const watch = new Watch(peer.client, job)
  const trainsOn = async (...nodes: string[]) => {
    await until(`the job to have ${nodes.length} trainers`, async () => {
      const { members, state, message } = await peer.client.job(job)
      if (state === 'failed') throw new Error(message)
      return (
        members
          .map(member => member.peer)
          .sort()
          .join() === nodes.sort().join() || undefined
      )
    })
    const epochs = watch.epochs().size
    await until('a whole epoch', () => watch.epochs().size >= epochs + 2 || undefined)
  }
  await trainsOn(owner.peer, peer.peer)

  owner.process.kill('SIGTERM')
  await ended(owner.process)
  rmSync(data, { recursive: true })
  const joiner = await cluster.join('joiner', ['--data-root', nothing])
  await trainsOn(peer.peer, joiner.peer)
  await peer.client.stop(job)
  t.equal((await peer.client.job(job)).state, 'stopped')
  const counts = [...watch.epochs().values()].map(({ committed, duplicated }) => `${committed} ${duplicated}`)
  t.same([...new Set(counts)], [`${ROWS * 0.9} 0`], 'every sample counts once in every epoch')
})
