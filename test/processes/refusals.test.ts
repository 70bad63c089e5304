// starts processes
// Tests user errors with the real command. Each must give one line that says what to do, exit with code 2, and leave nothing behind.
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { createServer } from 'node:net'
import { join } from 'node:path'
import t from 'tap'
import { createIdentity, keyAuthority, readKeyFile, writeKeyFile } from '../../mesh/index.ts'
import { writeIdxFolder } from '../datasets/fixtures.ts'
import { Cluster, ended, until } from './cluster.ts'

async function refused(t: Tap, cluster: Cluster, args: string[], pattern: RegExp, env: Record<string, string> = {}): Promise<void> {
  const run = cluster.command(args, env)
  await ended(run.child)
  const what = args.join(' ').replaceAll(cluster.folder, '…').slice(0, 100)
  const lines = run
    .output()
    .trim()
    .split('\n')
    .filter(l => l.startsWith('error:'))
  t.equal(run.child.exitCode, 2, `${what}: ${run.output().slice(-500)}`)
  t.equal(lines.length, 1, `${what}: one line of error`)
  t.match(lines[0], pattern)
  t.notMatch(run.output(), /\n\s+at /, 'no stack trace')
}

type Tap = Pick<typeof t, 'equal' | 'match' | 'notMatch'>

const train = (out: string, ...flags: string[]) => [
  'train',
  '--model',
  'lenet',
  '--data',
  'digits?train=100&test=10',
  '--trainers',
  '1',
  '--out',
  out,
  ...flags
]

t.test('impossible jobs are refused', async t => {
  const cluster = await Cluster.create(t)
  const out = join(cluster.folder, 'out')
  const file = join(cluster.folder, 'file')
  await writeFile(file, '')
  await refused(t, cluster, train(out, '--model', 'resnet-9000'), /resnet-9000.*lenet/)
  await refused(t, cluster, train(out, '--strategy', 'telepathy'), /telepathy.*allreduce/)
  await refused(t, cluster, train(out, '--batch', '101'), /batch.*100/)
  await refused(t, cluster, train(join(file, 'below')), /file/)
  await refused(t, cluster, train(out, '--lr', '-1'), /lr/)
  await refused(t, cluster, train(out, '--strategy', 'gossip', '--scale-lr'), /--scale-lr.*gossip/)
})

t.test('data that is missing, truncated, not IDX or labelled out of range is refused', async t => {
  const cluster = await Cluster.create(t)
  const out = join(cluster.folder, 'out')
  const data = (name: string) => train(out, '--data', `idx:${join(cluster.folder, name)}`)
  await refused(t, cluster, data('absent'), /absent/)
  const damage: [name: string, file: string, change: (bytes: Buffer) => Buffer, pattern: RegExp][] = [
    ['truncated', 'train-images-idx3-ubyte', bytes => bytes.subarray(0, 1000), /bytes/],
    ['not-idx', 't10k-labels-idx1-ubyte', () => Buffer.from('hello, world'), /IDX/i],
    ['labels', 'train-labels-idx1-ubyte', bytes => Buffer.concat([bytes.subarray(0, -1), Buffer.of(200)]), /label/]
  ]
  for (const [name, file, change, pattern] of damage) {
    const path = join(await writeIdxFolder(join(cluster.folder, name), { train: 20, test: 10 }), file)
    await writeFile(path, change(await readFile(path)))
    await refused(t, cluster, data(name), pattern)
  }
  await mkdir(join(cluster.folder, 'empty'))
  await refused(t, cluster, data('empty'), /empty/)
  await refused(t, cluster, train(out, '--data', 'imagenet'), /imagenet.*digits/)
})

t.test('a port in use, an invalid or expired invite, and too many devices are refused', async t => {
  const cluster = await Cluster.create(t)
  const server = createServer().listen(0, '127.0.0.1')
  await new Promise(resolve => server.once('listening', resolve))
  t.teardown(() => server.close())
  const { port } = server.address() as { port: number }
  const join_ = (name: string, ...flags: string[]) => ['join', '--state-dir', join(cluster.folder, name), '--cpus', '1', ...flags]
  const loopback = ['--listen', '/ip4/127.0.0.1/tcp/0']
  await refused(t, cluster, join_('p', '--listen', `/ip4/127.0.0.1/tcp/${port}`), /in use/)
  await refused(t, cluster, join_('q', ...loopback, '--invite', 'gm1nonsense'), /invite/)
  await refused(t, cluster, join_('r', '--listen', 'localhost:80'), /multiaddr/)
  await refused(t, cluster, ['join', '--state-dir', join(cluster.folder, 's'), '--gpus', '99', ...loopback], /GPU.*--cpus/)

  const key = join(cluster.folder, 'key')
  writeKeyFile(key)
  const node = await cluster.join('node', ['--key', key])
  const { addresses } = await node.client.status()
  // A holder of the key created this invite three days ago, valid for one day.
  const yesterday = keyAuthority(createIdentity(), readKeyFile(key), () => Date.now() - 3 * 86_400_000).invite(addresses, 86_400_000)
  await refused(t, cluster, join_('late', ...loopback, '--invite', yesterday), /expired/)
  await refused(
    t,
    cluster,
    ['train', '--node', join(cluster.folder, 'node'), ...train(join(cluster.folder, 'o'), '--trainers', '3').slice(1)],
    /3 trainers need as many devices: this mesh of 1 node has 1, 2 too few; .*--wait/
  )
  await refused(t, cluster, ['join', '--state-dir', join(cluster.folder, 'node'), '--cpus', '1', ...loopback], /held by another/)
})

t.test('a GPU that cannot run anything is reported', async t => {
  const cluster = await Cluster.create(t)
  await writeFile(join(cluster.folder, 'nvidia-smi'), '#!/bin/sh\necho "0, GPU-1, Accelerator 9, 81559"\n', { mode: 0o755 })
  const env = { PATH: `${cluster.folder}:${process.env['PATH']}` }
  const { output } = cluster.command(['join', '--state-dir', join(cluster.folder, 'a'), '--listen', '/ip4/127.0.0.1/tcp/0'], env)
  await until('the node to train on the CPU', () => /trains on cpu/.test(output()) || undefined)
  t.match(output(), /no session runs on Accelerator 9 \(gpu:0\), which holds no trainer: cuda: .+; webgpu: .+; see mesh doctor/)
})
