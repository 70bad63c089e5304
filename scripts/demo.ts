// `npm run demo [-- FLAGS]` trains LeNet on synthetic digits in two trainer processes, and needs no running node. FLAGS are passed to `mesh
// train` and override the defaults below.
import { main } from '../cli/main.ts'
import { dieWithRelauncher } from '../cli/relaunch.mjs'

dieWithRelauncher()
const defaults = {
  model: 'lenet',
  data: 'digits',
  strategy: 'allreduce',
  trainers: '2',
  batch: '32',
  lr: '0.02',
  momentum: '0.9',
  epochs: '2',
  'min-accuracy': '0.97'
}
const given = process.argv.slice(2)
const flags = Object.entries(defaults)
  .filter(([name]) => !given.some(arg => arg === `--${name}` || arg.startsWith(`--${name}=`)))
  .flatMap(([name, value]) => [`--${name}`, value])
// If a node were running on this machine, the job would go to its mesh. The demo shows that no node is needed.
await main(['train', '--embedded', ...flags, ...given])
