// gradmesh's side of a map that computes. With `serve` it is the node. Otherwise it is the client, whose arguments are the number of
// inputs, the iterations for each and the rounds. It prints the medians in milliseconds, and a digest of the results.
import assert from 'node:assert'
import { hash, pbkdf2Sync } from 'node:crypto'
import { writeFileSync } from 'node:fs'
import { join } from '../../index.ts'
import { medianMs } from './median.ts'

if (process.argv[2] === 'serve') {
  const node = await join({ gpus: 0, mdns: false })
  console.log(`invite ${await node.invite({ ttl: 600_000 })}`)
} else {
  const [count, iterations, rounds] = process.argv.slice(2).map(Number) as [number, number, number]
  const inputs = Array.from({ length: count }, (_, n) => String(n))
  const mesh = await join({ client: true, mdns: false })
  writeFileSync(
    'keys.ts',
    `import { pbkdf2Sync } from 'node:crypto'
import { actor } from 'gradmesh'
export const Keys = actor('keys', { calls: { derive: (_, text) => pbkdf2Sync(text, 'salt', ${iterations}, 32, 'sha256').toString('hex') } })`
  )
  await mesh.deploy('./keys.ts')
  let keys: string[] = []
  const loop = await medianMs(rounds, async () => {
    keys = inputs.map(text => pbkdf2Sync(text, 'salt', iterations, 32, 'sha256').toString('hex'))
  })
  const map = async () => {
    const results: string[] = []
    for await (const key of mesh.map<any, any>({ name: 'keys' }, 'derive', inputs)) results.push(key)
    assert.deepEqual(results, keys)
  }
  const first = await medianMs(1, map)
  console.log(JSON.stringify({ loop, first, map: await medianMs(rounds, map), digest: hash('sha256', keys.join('')) }))
  await mesh.close()
}
