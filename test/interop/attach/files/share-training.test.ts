// `mesh train --share` with --resume, --embedded, a token, a sweep and the Python client. No host can reach the Hugging Face Hub.
import t from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../../../hosts/index.ts'
import { IN_PROJECT } from '../../fixtures/share/project.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch', 'huggingface_hub', 'pandas')
const skip = noPython || networkUnavailable()
const timeout = 900_000
t.setTimeout(timeout)

const SHARE = '--share ../data --share lab/tiny'
const MODEL = '.cache/huggingface/hub/models--lab--tiny'
const [COMMIT, OLD_COMMIT] = ['a', 'b'].map(digit => digit.repeat(40)) as [string, string]

async function writeProject(host: Host): Promise<void> {
  host.write({
    'project/fit.py': new URL('../../fixtures/share/fit.py', import.meta.url),
    'data/value.txt': '1',
    '.cache/huggingface/token': 'private-token',
    [`${MODEL}/refs/main`]: COMMIT,
    [`${MODEL}/blobs/1`]: 'the current revision',
    [`${MODEL}/snapshots/${OLD_COMMIT}/config.json`]: 'private-revision'
  })
  await host.output(`mkdir ${COMMIT} && ln -s ../../blobs/1 ${COMMIT}/config.json`, { cwd: `${MODEL}/snapshots` })
}

t.test('a resumed run keeps its data unless it is shared again', { skip, timeout }, async t => {
  const network = new Network(t, { python, env: { HF_HUB_OFFLINE: '1' } })
  const [laptop, server] = [network.addHost('laptop'), network.addHost('server')]
  const first = await startNode(laptop, ['--python', '--gpus', '0', '--cpus', '0'])
  const second = await startNode(server, ['--python'], { invitedBy: first })
  await writeProject(laptop)
  const train = (flags: string) => laptop.run(`mesh train --wait ${flags}`, IN_PROJECT)

  t.match(await train('fit.py -- 0.1'), { code: 2, text: /FileNotFoundError.*--share PATH/ })
  t.match(await train('fit.py --share ../data -- 0.1'), { text: /LocalEntryNotFoundError.*--share NAME/ })
  t.match(await train(`fit.py ${SHARE} --steps 2 --out runs/a -- 0.1`), { code: 0, text: 'read 1 and the current revision' })
  t.match(await server.run('grep -rlE "private-(token|revision)" .local'), { code: 1 }, 'nothing else of the cache has travelled')

  laptop.write({ 'data/value.txt': '2' })
  server.powerOff()
  await second.command.ended
  server.powerOn()
  await startNode(server, ['--python'])
  const kept = await train('--resume runs/a --steps 4')
  t.match(kept, { code: 0, text: 'read 1 and' })
  t.notMatch(kept.text, /received/, 'the copies outlive a restart')
  t.match(await train(`--resume runs/a --steps 6 ${SHARE}`), { code: 0, text: /data has changed since the run began[\s\S]*read 2 and/ })
})

t.test('without a node, the script reads the files where they are', { skip, timeout }, async t => {
  const host = new Network(t, { python, env: { PYTHONPATH: new URL('../../../../python', import.meta.url).pathname } }).addHost('alone')
  await writeProject(host)
  const call = `train(script="fit.py", args=[0.1], share=["../data", "lab/tiny"], trainers=1, out="runs/a")`
  const program = `import gradmesh\nwith gradmesh.start(1, python="${python}") as client: print("score", client.${call}.score)`
  t.match(await host.output(['python', '-c', program], IN_PROJECT), /score 1/)
  t.match(await host.run(`mesh train --resume runs/a --embedded --python ${python}`, IN_PROJECT), {
    code: 2,
    text: /pass --share \/home\/user\/data --share/
  })

  const sweep = () =>
    host.output(`mesh sweep fit.py --python ${python} ${SHARE} --vary rate=0.1 --out runs/sweep --json -- {rate}`, IN_PROJECT)
  const jobOf = (text: string) => /"job":"(\w+)"/.exec(text)![1]
  const job = jobOf(await sweep())
  t.equal(jobOf(await sweep()), job, 'a repeated sweep has its results already')
  host.write({ 'data/value.txt': '2' })
  t.not(jobOf(await sweep()), job, 'other data is trained anew')
})

t.test('a person with a token uploads what they share', { skip, timeout }, async t => {
  const network = new Network(t, { python })
  const [server, laptop] = [network.addHost('server'), network.addHost('laptop')]
  const node = await startNode(server, ['--python', '--http', '8470', '--http-host', '0.0.0.0', '--tls'])
  const [, fingerprint] = await node.command.waitFor(/"fingerprint":"([^"]+)"/)
  const [, token] = /"token":"([^"]+)"/.exec(await server.output('mesh token create alice --role submit --json'))!
  await laptop.output(`mesh login https://server:8470 --fingerprint ${fingerprint}`, { env: { GRADMESH_TOKEN: token! } })
  await writeProject(laptop)
  laptop.write({ 'data/.env': 'KEY=1' })

  const text = await laptop.output(`mesh train fit.py ${SHARE} --steps 2 --out runs/a -- 0.1`, IN_PROJECT)
  t.match(text, /leaves out data\/\.env[\s\S]*read 1 and the current revision/)
  await laptop.output('rm -r data .cache/huggingface')
  t.match(await laptop.output('mesh train --resume runs/a --steps 4', IN_PROJECT), 'read 1 and the current revision')
})
