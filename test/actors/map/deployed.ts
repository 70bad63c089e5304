import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import type { Test } from 'tap'
import { join } from '../../../index.ts'

const upTo = (length: number) => Array.from({ length }, (_, i) => i)

const module = (name: string, fields: string, factor: number) => `import { actor } from 'gradmesh'
import { setTimeout as sleep } from 'node:timers/promises'
export const Work = actor('${name}', {
  ${fields}
  calls: {
    times: (_, n) => n * ${factor},
    pid: () => sleep(50, process.pid),
    async decode(_, n) {
      for (const kept = []; n === 2; await sleep(20)) if (kept.length < 8) kept.push(new Uint8Array(50e6).fill(1))
      return await sleep(1000, n)
    }
  }
})`

/** Tests a client's maps on a node with two cores. @param types - the fields of each definition, by its description */
export async function deployedMaps(t: Test, types: Record<string, string>) {
  const folder = await mkdtemp(path(tmpdir(), 'gradmesh-maps-'))
  const local = { listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false }
  const node = await join({ ...local, stateDir: path(folder, 'node'), cpus: 2 })
  const client = await join({ ...local, stateDir: path(folder, 'client'), client: true, invite: await node.invite({ ttl: 600_000 }) })
  t.teardown(async () => {
    await client.close()
    await node.close()
    await rm(folder, { recursive: true, force: true, maxRetries: 10 })
  })
  for (const [description, fields] of Object.entries(types)) {
    const name = description.replaceAll(' ', '-')
    const map = (method: string, inputs: any, options = {}) => Array.fromAsync<any>(client.map<any, any>({ name }, method, inputs, options))
    const deploy = async (factor: number) => {
      await writeFile(path(folder, 'work.ts'), module(name, fields, factor))
      await node.deploy(path(folder, 'work.ts'))
    }

    t.test(`a map over ${description} uses the version that was deployed when it began`, async t => {
      await deploy(10)
      async function* aroundDeployment() {
        yield* [1, 1]
        await deploy(20)
        yield* new Array(10).fill(1)
      }
      const first = await map('times', aroundDeployment())
      if (!/fenced|each-device/.test(fields)) t.same(first, new Array(12).fill(10))
      t.same(await map('times', new Array(12).fill(1)), new Array(12).fill(20))
    })

    t.test(`${description} compute in a process for each core`, async t => {
      t.equal(new Set(await map('pid', upTo(16))).size, 2)
    })

    t.test(`of ${description}, only the input that exceeds the memory fails`, async t => {
      const outcomes = await map('decode', upTo(5), { idempotent: true, settled: true })
      t.same(
        outcomes.map(({ value }) => value),
        [0, 1, undefined, 3, 4]
      )
      t.match(outcomes[2].reason, {
        name: 'OutcomeUnknownError',
        index: 2,
        message: /limit is 256 MiB; .* --memory \(input 2 of the map\)$/
      })
      if (fields.includes('each-device')) await node.actors.undeploy(name)
      else t.same(await map('times', [1, 2]), [20, 40])
    })
  }
  return node
}
