// starts processes
import { join } from 'node:path'
import t from 'tap'
import { train } from '../../library/index.ts'
import { Cluster, ended, jsonLines, until } from '../processes/cluster.ts'

t.test("no request fails when a replica's node dies, and any node can be the entry point", async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const nodes = [await cluster.join('a'), ...(await Promise.all([cluster.join('b'), cluster.join('c')]))]
  await cluster.members(3)
  const out = join(cluster.folder, 'digits')
  await train({ node: nodes[0]!.client, model: 'mlp?hidden=8', data: 'digits?train=64&test=8', epochs: 1, trainers: 1, out })

  async function serve(model: string, node: string) {
    const { child, output } = cluster.command(['serve', model, '--node', node, '--port', '0', '--json'])
    const { job, url, token } = await until('the entry point listens', () => {
      if (child.exitCode !== null) throw new Error(output())
      return jsonLines(output()).find(line => line.type === 'serving')
    })
    const headers = { authorization: `Bearer ${token}` }
    const { inputs } = (await (await fetch(`${url}/v2/models/digits`, { headers })).json()) as any
    const infer = async (value: number): Promise<number[]> => {
      const body = JSON.stringify({ inputs: [{ ...inputs[0], shape: [1, ...inputs[0].shape.slice(1)], data: new Array(784).fill(value) }] })
      const result = (await (await fetch(`${url}/v2/models/digits/infer`, { method: 'POST', headers, body })).json()) as any
      if (result.error !== undefined) throw new Error(result.error)
      return result.outputs[0].data
    }
    return { child, job, infer }
  }
  const first = await serve(out, 'a')
  const replicaNodes = async ({ client }: (typeof nodes)[0]) => (await client.job(first.job)).members.map(member => member.peer)
  const hosts = await until('two replicas run', async () => {
    const peers = await replicaNodes(nodes[0]!)
    return peers.length === 2 ? peers : undefined
  })
  const victim = nodes.find(node => hosts.includes(node.peer))!
  const survivor = nodes.findLast(node => node !== victim)!
  // The second entry point uses the node that dies, so it must also switch to another node.
  const second = await serve('digits', victim.name)
  t.equal(second.job, first.job)

  const values = [0, 0.25, 0.5, 1]
  const expected = await Promise.all(values.map(first.infer))
  let answered = 0
  let running = true
  const failures: string[] = []
  const clients = [first, second].flatMap(({ infer }) =>
    values.map(async (value, i) => {
      while (running) {
        const scores = await infer(value).catch(error => void failures.push(error.message))
        if (scores?.some((score, j) => Math.abs(score - expected[i]![j]!) > 1e-4)) failures.push(`wrong scores for ${value}`)
        answered++
        await new Promise(resolve => setTimeout(resolve, 20))
      }
    })
  )
  t.teardown(() => (running = false))
  await until('requests are answered', () => answered > 20 || undefined)
  await victim.kill()
  await until('the lost replica is replaced', async () => {
    const peers = await replicaNodes(survivor)
    return (peers.length === 2 && !peers.includes(victim.peer)) || undefined
  })
  const before = answered
  await until('more requests are answered', () => answered > before + 20 || undefined)
  running = false
  await Promise.all(clients)
  t.same(failures, [])

  const listing = cluster.command(['jobs', '--node', survivor.name])
  await ended(listing.child)
  t.match(listing.output(), new RegExp(`${first.job}.*running`))
  await ended(cluster.command(['stop', 'digits', '--node', survivor.name]).child)
  await Promise.all([ended(first.child), ended(second.child)])
  t.same([first.child.exitCode, second.child.exitCode], [0, 0], 'the entry points end with the job')
})
