// starts processes
// Runs the commands of docs/tutorial.md as they are written, except that nodes listen only on the loopback interface.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until } from '../processes/cluster.ts'

const page = readFileSync(join(import.meta.dirname, '../../docs/tutorial.md'), 'utf8')
const launcher = join(import.meta.dirname, '../../cli/launcher.mjs')
const blocks = (language: string) => [...page.matchAll(new RegExp(`^\`\`\`${language}\n(.*?)^\`\`\``, 'gms'))].map(match => match[1])

t.test('the commands of the tutorial work in order', async t => {
  const cluster = await Cluster.create(t)
  const { folder } = cluster
  writeFileSync(join(folder, 'net.yaml'), blocks('yaml')[0])
  const printed = new Map<string, string>()
  for (const command of blocks('sh').join('').trim().split('\n')) {
    if (command.startsWith('npx mesh join ')) {
      const node = cluster.command([...command.split(' ').slice(2), '--listen', '/ip4/127.0.0.1/tcp/0'])
      await until('the node to start', () => /trains on/.test(node.output()) || undefined)
      continue
    }
    const child = spawn('sh', ['-c', `${command.replace(/^npx mesh /, '"$0" "$1" ')} 2>&1`, process.execPath, launcher], {
      cwd: folder,
      env: { ...process.env, NO_COLOR: '1', XDG_STATE_HOME: folder, GRADMESH_INVITE: '' }
    })
    const [chunks, [code]] = await Promise.all([child.stdout.toArray(), once(child, 'close')])
    const output = Buffer.concat(chunks).toString()
    printed.set(command, output)
    t.equal(code, 0, command, { output })
  }
  t.match(printed.get('npx mesh logs sync'), /3 trainers[\s\S]*epoch 10: 2,000 samples committed/)
  for (const run of ['local', 'sync', 'gossip']) t.ok(existsSync(join(folder, 'runs', run, 'model.onnx')), `runs/${run} has a model`)
})
