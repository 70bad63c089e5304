// gradmesh's side of the comparison with Ray. With `serve` it is the node, and otherwise the client, which prints medians in milliseconds.
import assert from 'node:assert'
import { readFileSync, writeFileSync } from 'node:fs'
import { type ActorType, actor, join, type RunningNode } from '../../index.ts'
import { medianMs } from './median.ts'

const Echo = actor('echo', { calls: { echo: (_, value: any) => value } })
const LARGE_ROUNDS = 7
const long = { deadline: 60_000 }

/** The CPU time of the whole machine, which includes both hosts and the kernel. */
function cpuMs(): number {
  const [user, nice, system, , , irq, softirq] = readFileSync('/proc/stat', 'latin1').split(/\s+/).slice(1, 8).map(Number)
  return 10 * (user! + nice! + system! + irq! + softirq!)
}

async function measure(mesh: RunningNode, type: ActorType<any>): Promise<Record<string, number>> {
  const handle = mesh.at(type, 'a')
  const small = await medianMs(3000, () => handle.call('echo', new Uint8Array(100)))
  const inputs = Array.from({ length: 10_000 }, (_, n) => n)
  const mapped = await medianMs(3, async () => {
    const results: number[] = []
    for await (const result of mesh.map(type, 'echo', inputs, { concurrency: 256 })) results.push(result)
    assert.deepEqual(results, inputs)
  })
  const array = new Float32Array(25_000_000).fill(1)
  const before = cpuMs()
  const large = await medianMs(LARGE_ROUNDS, async () => assert.equal((await handle.call('echo', array, long)).at(-1), 1))
  return { small, mapped, large, largeCpu: (cpuMs() - before) / LARGE_ROUNDS }
}

if (process.argv[2] === 'serve') {
  const node = await join({ cpus: 0, mdns: false })
  node.register(Echo)
  await node.actors.policy({ memory: 1024 })
  console.log(`invite ${await node.invite({ ttl: 600_000 })}`)
} else {
  const mesh = await join({ client: true, mdns: false })
  const names = Array.from({ length: 5 }, (_, i) => `deployed-${i}`)
  for (const name of names) {
    writeFileSync(
      'echo.ts',
      `import { actor } from 'gradmesh'\nexport const Echo = actor('${name}', { calls: { echo: (_, value) => value } })`
    )
    await mesh.deploy('./echo.ts')
  }
  const cold = await medianMs(names.length, i => mesh.at<any, any>({ name: names[i]! }, 'a').call('echo', 1, long))
  console.log(JSON.stringify({ registered: await measure(mesh, Echo), deployed: { ...(await measure(mesh, { name: names[0]! })), cold } }))
  await mesh.close()
}
