import { Command } from 'commander'
import t from 'tap'
import { addTorchrunFlags, applyTorchrunFlags } from '../../../cli/torchrun-flags.ts'
import { bindingOf } from '../../../training/torchrun/worker/launch.ts'

const numa = { node: 1, cores: [2, 3] }

function bindingFor(...flags: string[]) {
  const command = new Command().option('--per-node')
  addTorchrunFlags(command)
  const warnings: string[] = []
  applyTorchrunFlags(command.parse(flags, { from: 'user' }), text => warnings.push(text))
  const { env = [], perNode } = command.opts()
  return { place: bindingOf({ perNode }, { numa }, { env: Object.fromEntries(env.map((own: string) => own.split('='))) }), warnings }
}

t.test("a rank gets the cores near its GPU with torchrun's flag", async t => {
  t.same(bindingFor(), { place: undefined, warnings: [] })
  t.same(bindingFor('--numa-binding', 'node'), { place: numa, warnings: [] })
  t.match(bindingFor('--numa_binding', 'exclusive'), { place: numa, warnings: [/as --numa-binding node does/] })
  t.match(bindingFor('--numa-binding', 'node', '--per-node'), { place: undefined, warnings: [/no effect with --per-node/] })
})
