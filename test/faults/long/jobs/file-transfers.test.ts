// starts processes
import { existsSync, readdirSync, readFileSync, statSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { spec, until } from '../../../processes/cluster.ts'

/** Its model and its checkpoint have about 19 MB together. */
const JOB = spec({ model: 'mlp?hidden=2048', data: 'digits?train=64&test=16', epochs: 1, trainers: 1 })

function sizeOf(path: string): number {
  return statSync(path, { throwIfNoEntry: false })?.size ?? 0
}

/** Waits until both folders of a job have these files. Returns those whose bytes differ. */
async function differing([first, second]: string[], files: { name: string }[]): Promise<string[]> {
  const names = files.map(file => file.name)
  await until('both nodes to have all files', () => names.every(name => existsSync(join(first, name)) && existsSync(join(second, name))))
  return names.filter(name => !readFileSync(join(first, name)).equals(readFileSync(join(second, name))))
}

t.test('a replica continues its copy after a power cut', { skip: networkUnavailable() }, async t => {
  const network = new Network(t)
  const nodes = await startMesh(['a', 'b'].map(name => network.addHost(name, { megabits: 30 })))
  const { job } = await nodes[0].client.submit(JOB)
  const folders = nodes.map(node => join(node.stateDir, 'jobs', job))
  const isHalfway = (folder: string) => {
    const partial = join(folder, '.partial')
    return existsSync(partial) && readdirSync(partial).some(name => sizeOf(join(partial, name)) > 5e6)
  }
  await until('a copy to be under way', () => folders.some(isHalfway))
  const [{ host }, writer] = isHalfway(folders[0]) ? nodes : nodes.toReversed()
  host.powerOff()
  host.powerOn()
  await startNode(host)
  await until('the job to end', async () => (await writer.client.job(job)).state === 'done')
  const files = await writer.client.files(job)
  t.same(await differing(folders, files), [])
  const repeated = host.traffic().received - files.reduce((sum, file) => sum + file.bytes, 0)
  t.ok(repeated < 3e6, `the host has received ${repeated} bytes besides the files`)
})
