import { existsSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { OutsideOwner, type OutsideOwnerInit } from '../../../training/trainer/script/outside-owner.ts'

t.test('a file outside the project ties the job to its machine only while it exists', async t => {
  const file = join(t.testdir(), 'scratch')
  const findings = new Map<string, unknown>()
  const agree = async (name: string, value: unknown) => {
    if (value !== null && !findings.has(name)) findings.set(name, value)
    return { value: findings.get(name) ?? null }
  }
  // Without a changed file as a witness, no other machine takes the disk for its own.
  const outsidePlaces = () => (existsSync(file) ? [{ path: file, kind: 'disk', files: [] }] : [])
  const folder = { project: { root: '/private' }, working: { outsidePlaces } }
  const ownerOn = (peer: string) => new OutsideOwner({ node: { peer, slot: `${peer}/cpu`, agree }, folder } as unknown as OutsideOwnerInit)
  const [main, other] = [ownerOn('a'), ownerOn('b')]
  // The file is still claimed when the findings have run out.
  for (let round = 0; round < 20; round++) {
    writeFileSync(file, 'rows')
    await main.claim()
    t.same(await other.lack(), { slot: 'a/cpu', paths: [file] })
    rmSync(file)
    await main.claim()
    if (round < 2) t.equal(await other.lack(), undefined)
  }
})
