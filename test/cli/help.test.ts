import t, { type Test } from 'tap'
import type { Context } from '../../cli/context.ts'
import { program } from '../../cli/program.ts'
import { dashed } from '../../common/options/index.ts'
import { trainOptions } from '../../library/run-options.ts'
import { TestWorld } from './world.ts'

async function helpOf(t: Test, args: string): Promise<string> {
  const world = new TestWorld(t)
  t.equal(await world.mesh(...args.split(' ')), 0, args)
  return world.stdout.text
}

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

t.test('the first help fits 30 lines of 80 columns, and the command accepts its examples', async t => {
  for (const args of ['--help', 'train --help', 'help train']) {
    const help = await helpOf(t, args)
    const lines = help.trimEnd().split('\n')
    t.ok(lines.length <= 30 && lines.every(line => line.length <= 80), args)
    const examples = Array.from(help.matchAll(/^ {2}mesh (.*?) {2}/gm), match => match[1])
    t.ok(examples.length >= 4)
    for (const example of examples) t.equal(await new TestWorld(t).mesh('--check-usage', ...example.split(' ')), 0, example)
  }
})

t.test('the first help names every command', async t => {
  const [, names] = (await helpOf(t, '--help')).split('Commands:')
  for (const command of program({} as Context).commands) t.match(names, new RegExp(` ${command.name()}(,|\n)`))
})

t.test('the whole help has each declared option once, under its kind of job and its group', async t => {
  const help = await helpOf(t, 'train --help --all')
  for (const args of ['help train --all', 'train train.py -h --all']) t.equal(await helpOf(t, args), help)
  for (const name of Object.keys(trainOptions)) t.equal(help.split(`\n  --${dashed(name)} `).length, 2, name)
  const [, any, script, model] = help.split(/^FOR .*/m)
  const group = (part: string, heading: string) => part.split('\n\n').find(text => text.startsWith(heading))
  t.match(group(any, 'Options:'), /--config <.*--out </s)
  t.match(group(script, 'Python projects:'), '--share <')
  t.match(group(model, 'Options:'), /--model <.*--data <.*--epochs <.*--lr </s)
  t.match(group(model, 'Fine-tuning:'), '--lora-alpha')
})
