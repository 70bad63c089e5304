import { hash } from 'node:crypto'
import { appendFileSync, globSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { digestId } from '../../../actors/index.ts'
import { writeHashNote } from '../../../system/disk/index.ts'
import { CheckpointPiece } from '../../../training/trainer/session/checkpoint-piece.ts'

const content = Buffer.alloc(2 ** 20, 'state')
const name = `tensors/${hash('sha256', content)}`
const index = `tensors/model.safetensors.12.${'0'.repeat(64)}`
const indexWith = (piece: string) => ({ format: 1, extents: [['tensors/own', 0, 8] as const, [piece, 16, 4] as const] })

async function drafted(t: Test) {
  const folder = t.testdir({ tensors: {}, state: content })
  const state = join(folder, 'state')
  const piece = new CheckpointPiece(folder, state, () => writeHashNote(state, digestId(hash('sha256', content, 'buffer'))).catch(() => {}))
  await piece.link(state)
  writeFileSync(join(folder, `${index}.part`), JSON.stringify(indexWith('checkpoint')))
  return { folder, state, piece }
}

for (const isLost of [false, true]) {
  t.test(`a model's index names the checkpoint by its hash${isLost ? ', also if the checkpoint itself has failed' : ''}`, async t => {
    const { folder, state, piece } = await drafted(t)
    const { ino } = statSync(state)
    if (isLost) rmSync(state)
    t.same(await piece.complete([index, 'pretrained/config.json']), [name, index, 'pretrained/config.json'])
    await piece.close()
    t.same(JSON.parse(readFileSync(join(folder, index), 'utf8')), indexWith(name))
    t.has(statSync(join(folder, name)), { ino, nlink: isLost ? 1 : 2 })
    t.same(globSync('tensors/*', { cwd: folder }).sort(), [name, index].sort())
  })
}

t.test('a checkpoint that has been edited meanwhile does not become the model', async t => {
  const { state, piece } = await drafted(t)
  appendFileSync(state, 'edit')
  await t.rejects(piece.complete([index]), /the last checkpoint has been edited/)
})

t.test('a model that does not use the checkpoint leaves no link to it', async t => {
  const { folder, state, piece } = await drafted(t)
  rmSync(join(folder, `${index}.part`))
  t.same(await piece.complete([index]), [index])
  await piece.close()
  t.equal(statSync(state).nlink, 1)
})
