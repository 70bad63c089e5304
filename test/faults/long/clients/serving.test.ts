// starts processes
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { buildModel, exportModel, initialise, parameterLayout } from '../../../../models/index.ts'
import { Cluster, type ClusterNode, ended, jsonLines, until } from '../../../processes/cluster.ts'

t.test("no request fails when a replica's node dies, and any node can be the entry point", async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  // Commands find the nodes whose state folders are in the default place.
  const start = (number: number) => cluster.join(`gradmesh/node-${number}`)
  const nodes = [await start(1), ...(await Promise.all([start(2), start(3)]))]
  await cluster.members(3)
  const path = join(cluster.folder, 'digits.onnx')
  const graph = buildModel('mlp', { shape: [1, 28, 28], classes: 10 })
  const layout = parameterLayout(graph)
  const parameters = new Float32Array(layout.total)
  initialise(layout, 1, parameters)
  writeFileSync(path, exportModel(graph, layout, parameters))
  const through = ({ name }: ClusterNode) => ['--node', join(cluster.folder, name)]

  async function serve(model: string, node: ClusterNode) {
    const { child, output } = cluster.command(['serve', model, ...through(node), '--port', '0', '--json'])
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
  const first = await serve(path, nodes[0]!)
  const replicaNodes = async ({ client }: ClusterNode) => (await client.job(first.job)).members.map(member => member.peer)
  const hosts = await until('two replicas run', async () => {
    const peers = await replicaNodes(nodes[0]!)
    return peers.length === 2 ? peers : undefined
  })
  const victim = nodes.find(node => hosts.includes(node.peer))!
  const survivor = nodes.findLast(node => node !== victim)!
  // The second entry point uses the node that dies, so it must also switch to another node.
  const second = await serve('digits', victim)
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

  const listing = cluster.command(['jobs', ...through(survivor)])
  await ended(listing.child)
  t.match(listing.output(), new RegExp(`${first.job}.*running`))
  await ended(cluster.command(['stop', 'digits', ...through(survivor)]).child)
  await Promise.all([ended(first.child), ended(second.child)])
  t.same([first.child.exitCode, second.child.exitCode], [0, 0], 'the entry points end with the job')
})
