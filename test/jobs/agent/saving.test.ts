// When a node shuts down, other nodes continue its jobs or it saves them. The mesh and the runtime are fakes.
import { encode } from 'cborg'
import t, { type Test } from 'tap'
import { silentLogger, systemClock, UnreachableError } from '../../../common/index.ts'
import type { JobCompletion } from '../../../jobs/agent/completion.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { copyBeforeShutdown, type SavingInit, saveBeforeShutdown, stayingNodes } from '../../../jobs/agent/saving.ts'
import { checkpointFiles } from '../../../jobs/checkpoint-names.ts'
import type { Files } from '../../../jobs/files/file-exchange.ts'
import { jobOf, localJob } from '../../training/job/jobs.ts'

// The clock's timers do not keep the process alive. In a real node, its sockets do.
const alive = setInterval(() => {}, 1000)
t.teardown(() => clearInterval(alive))

/** Stops node a of a, b and c. `staying` are the nodes that stay, and `trainers` is undefined if no coordinator answers. */
async function end(t: Test, init: { staying: string[]; trainers?: string[]; silent?: string[]; voters?: string[] }): Promise<string> {
  const said: string[] = []
  const job = localJob(jobOf(), t.testdir())
  job.workers.set('a/cpu:0', { slot: 'a/cpu:0', lease: undefined as never, trainer: 't-a', host: undefined as never })
  const answer = async (method: string, node: string) => {
    if (init.silent?.includes(node)) throw new UnreachableError(`${node} is gone`)
    if (method === 'stays') return init.staying.includes(node)
    if (init.trainers === undefined) throw new UnreachableError('nobody watches over the job')
    return { members: init.trainers.map(peer => ({ trainer: `t-${peer}`, peer })) }
  }
  const saving = {
    mesh: { peer: 'a', alive: () => ['a', 'b', 'c'], hostName: (peer: string) => `host-${peer}` },
    voters: { of: () => init.voters ?? ['a'] },
    runtime: { at: (_: unknown, node: string) => ({ call: (method: string) => answer(method, node) }) },
    clock: { ...systemClock, setTimer: (_delay: number, callback: () => void) => systemClock.setTimer(0, callback) },
    logger: { ...silentLogger, info: (text: string) => said.push(text), warn: (text: string) => said.push(text) },
    completion: { checkpoint: async () => ({ name: '00000007', step: 7, samples: 56 }) } as unknown as JobCompletion,
    files: { copied: async (_job: unknown, _name: string, nodes: string[]) => nodes.length > 0 } as unknown as Files
  } as unknown as SavingInit
  const outcome = await saveBeforeShutdown(job, await stayingNodes(saving), saving)
  t.equal(said.length, outcome === undefined ? 1 : 0, 'a checkpoint is reported in one line')
  return outcome ?? said[0]!
}

t.test('a job continues if a node that stays also trains it, and is saved otherwise', async t => {
  t.match(await end(t, { staying: ['b', 'c'], trainers: ['a', 'b'] }), 'held elsewhere')
  t.match(await end(t, { staying: ['c'], trainers: ['a', 'b'] }), /saved at step 7, also on another node/)
  t.match(await end(t, { staying: ['b'], trainers: ['a', 'b'], silent: ['b'] }), /saved at step 7 and resumes when/)
  t.match(await end(t, { staying: [], trainers: ['a', 'b', 'c'] }), /saved at step 7 and resumes when/)
  t.match(await end(t, { staying: ['b', 'c'] }), /saved at step 7, also on another node/, 'who watched over it ends as well')
})

t.test('when the whole mesh stops, the log names the nodes that the job needs in order to resume', async t => {
  t.match(await end(t, { staying: [], voters: ['a'] }), /resumes when this node is started again$/)
  t.match(await end(t, { staying: [], voters: ['a', 'b'] }), /resumes when this node and host-b are running again$/)
  t.match(await end(t, { staying: [], voters: ['a', 'b', 'c'] }), /resumes when this node and 1 of host-b, host-c are running again$/)
})

t.test('the newest checkpoint of a job that is not training is copied, unless a node that stays has it or a newer one', async t => {
  const blocksOf = (checkpoint: string) => checkpointFiles(checkpoint).map(name => ({ name, cid: 'c', bytes: 1 }))
  const awaited = async (elsewhere: string): Promise<string[]> => {
    const job = localJob(jobOf(), t.testdir())
    for (const block of blocksOf('00000007')) job.files.set(block.name, block)
    const names: string[] = []
    await copyBeforeShutdown(job, ['b'], {
      mesh: { records: { list: () => [{ key: 'j1/b', author: 'b', payload: encode(blocksOf(elsewhere)) }] } },
      logger: silentLogger,
      files: { offer: async () => {}, copied: async (_job: LocalJob, wanted: string[]) => names.push(...wanted) > 0 }
    } as unknown as SavingInit)
    return names
  }
  t.same(await awaited('00000003'), checkpointFiles('00000007'))
  t.same([await awaited('00000007'), await awaited('00000009')], [[], []])
})
