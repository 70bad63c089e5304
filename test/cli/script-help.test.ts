import t from 'tap'
import { TestWorld } from './world.ts'

t.test("a script's help fits 80 lines of 80 columns, and has only flags that a script takes", async t => {
  for (const args of ['train.py --help', '-h train.py', '-m package.train --help']) {
    const world = new TestWorld(t)
    t.equal(await world.mesh('train', ...args.split(' ')), 0)
    const { lines, text } = world.stdout
    t.ok(lines.length <= 80 && lines.every(line => line.length <= 80), args)
    t.match(text, /--share <path>.*--resume <dir>.*--deterministic/s)
    t.notMatch(text, /--(lr|epochs|model|solver)\b/)
  }
})

t.test('a module with a model gets the whole help', async t => {
  const world = new TestWorld(t)
  t.equal(await world.mesh('train', '--model', 'net.py', '--help'), 0)
  t.match(world.stdout.text, '--lr <rate>')
})
