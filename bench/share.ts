// `npm run bench -- share [large|small …] [--megabits N] [--scale X]` takes a folder to a second host with `mesh run --share` and with
// rsync's own unencrypted protocol, first whole, and again after one file was added. It needs root, iproute2, nftables, rsync and Python.
import { parseArgs } from 'node:util'
import { bytes } from '../common/text/index.ts'
import { HOME, Network, startMesh } from '../test/hosts/index.ts'
import { until } from '../test/processes/cluster.ts'

const CASES: Record<string, { files: number; size: number }> = { large: { files: 10, size: 500e6 }, small: { files: 200_000, size: 2000 } }
const GENERATE = `import os, sys
for i in range(int(sys.argv[1])):
    os.makedirs(f"data/{i // 1000}", exist_ok=True)
    with open(f"data/{i // 1000}/{i}.bin", "wb") as file:
        file.write(os.urandom(int(sys.argv[2])))
`

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: { megabits: { type: 'string', default: '1000' }, scale: { type: 'string', default: '1' } }
})

async function seconds(work: Promise<unknown>): Promise<number> {
  const started = performance.now()
  await work
  return (performance.now() - started) / 1000
}

async function measure(network: Network, files: number, size: number): Promise<void> {
  const link = { megabits: Number(values.megabits) }
  const [a, b] = [network.addHost('a', link), network.addHost('b', link)]
  const nodes = await startMesh([a, b], ['--python'])
  a.write({ 'project/nothing.py': '', 'rsyncd.conf': `use chroot = no\n[data]\npath = ${HOME}/data\n` })
  await a.output(['python', '-c', GENERATE, String(files), String(size)])
  a.start('rsync --daemon --no-detach --port 8730 --config rsyncd.conf < /dev/null')
  await until('rsync to listen', async () => (await b.run('rsync rsync://a:8730/')).code === 0)
  const run = (flags: string) => a.start(`mesh run nothing.py --nnodes 2 ${flags}`, { cwd: 'project' })
  await run('').ended
  await a.output('sync')
  const bare = await seconds(run('').ended)
  console.log(`${files} files, ${bytes(files * size)}, ${values.megabits} Mbit/s; a job that shares nothing takes ${bare.toFixed(1)} s`)

  for (const round of ['first job', 'one file added']) {
    const rsync = (await seconds(b.output('rsync -a rsync://a:8730/data/ data/'))) + bare
    await a.output('sync')
    const before = b.traffic().received
    const job = run('--share ../data')
    const [submission, total] = await Promise.all([seconds(job.waitFor(/^shared: /m)), seconds(job.ended)])
    if (job.child.exitCode !== 0) throw new Error(job.output())
    const delays = await Promise.all(nodes.map(async node => (await node.client.status()).eventLoopDelay.p99))
    console.log(
      `  ${round}: ${total.toFixed(1)} s (submission ${submission.toFixed(1)} s), rsync and a job ${rsync.toFixed(1)} s, ` +
        `ratio ${(total / rsync).toFixed(2)}; ${bytes(b.traffic().received - before)} received; event-loop delay p99 ${Math.max(...delays).toFixed(0)} ms`
    )
    if (round === 'first job') await b.output('diff -r data .local/state/gradmesh/node/shared/*/files/data')
    a.write({ 'data/0/added.bin': 'new' })
    await a.output('sync')
  }
}

for (const name of positionals.length > 0 ? positionals : Object.keys(CASES)) {
  if (CASES[name] === undefined) throw new Error(`there is no case ${name}; choose from ${Object.keys(CASES).join(', ')}`)
  const network = new Network(undefined, { python: process.env['GRADMESH_PYTHON'] || 'python3' })
  await measure(network, Math.ceil(CASES[name].files * Number(values.scale)), CASES[name].size).finally(() => network.close())
}
