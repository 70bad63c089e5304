// runs long
import t from 'tap'
import { UnreachableError } from '../../../common/index.ts'
import type { WorkerNotice } from '../../../jobs/index.ts'
import { Leader, type LeaderInit } from '../../../training/torchrun/worker/leader.ts'

/** Leads one rank whose script writes one file and succeeds at once. `fault` is called before each call, and may throw. */
async function lead(folder: string, fault: (method: string) => unknown, log = (_level: string, _line: string) => {}) {
  const entries = [{ path: 'last.pt', type: 'file', bytes: 1, modified: 1 }]
  const answers: Record<string, unknown> = {
    prepare: { port: 1, hosts: ['127.0.0.1'], snapshots: [] },
    probe: { '127.0.0.1': '127.0.0.1' },
    restore: [],
    updateFiles: { id: '', hasFiles: false },
    poll: { exit: { code: 0, signal: null, time: 1, lastError: '' }, folder: { entries, open: [] } },
    read: Uint8Array.of(7)
  }
  const notices: WorkerNotice[] = []
  let [starts, snapshots] = [0, 0]
  const leader = new Leader({
    record: { spec: { maxRestarts: 0, args: [], nnodes: { min: 1, max: 1 }, nprocPerNode: 1 } },
    ranks: [{ rank: 0, localRank: 0, nodeRank: 0, node: 'a', trainer: 'a:0' }],
    folder,
    files: { disk: () => ({ saved: () => [] }) },
    generation: () => 1,
    nextSnapshotName: () => String(++snapshots),
    call: async (_: unknown, method: string) => {
      if (method === 'start' && ++starts > 2) void leader.end()
      await fault(method)
      return answers[method]
    },
    notify: async (notice: WorkerNotice) => void notices.push(notice),
    onSaved: () => {},
    log
  } as unknown as LeaderInit)
  await leader.ended
  return { starts, last: notices.at(-1) }
}

t.test('a job fails with the cause if the files of a script that has succeeded cannot be read', async t => {
  const result = await lead(t.testdir(), method => {
    if (method === 'read') throw new Error('last.pt: permission denied')
  })
  t.match(result, { starts: 1, last: { type: 'failed', message: /cannot be replicated: .*last\.pt: permission denied/ } })
})

t.test('a long last snapshot says what it is doing', async t => {
  const shown = Promise.withResolvers<string>()
  const wait = (method: string) => method === 'saveFiles' && shown.promise
  const result = await lead(t.testdir(), wait, (_, line) => line.startsWith('collecting') && shown.resolve(line))
  t.equal(await shown.promise, "collecting the script's files: node 1 of 1")
  t.match(result, { last: { type: 'finished' } })
})

t.test('a script does not run again if its last snapshot fails once', async t => {
  let reads = 0
  const result = await lead(t.testdir(), method => {
    if (method === 'read' && ++reads === 1) throw new UnreachableError('no answer')
  })
  t.match(result, { starts: 1, last: { type: 'finished' } })
})

t.test('a script runs again if a rank is lost during its last snapshot', async t => {
  let [reads, isLost] = [0, false]
  const result = await lead(t.testdir(), method => {
    if (method === 'read' && ++reads === 1) isLost = true
    if (method === 'prepare') isLost = false
    if (isLost) throw new UnreachableError('no answer')
  })
  t.match(result, { starts: 2, last: { type: 'finished' } })
})

t.test('a full disk delays the last snapshot of a script, and neither fails the job nor restarts it', async t => {
  let reads = 0
  const result = await lead(t.testdir(), method => {
    if (method === 'read' && ++reads === 1) throw Object.assign(new Error('no space left on device'), { code: 'ENOSPC' })
  })
  t.match(result, { starts: 1, last: { type: 'finished' } })
})
