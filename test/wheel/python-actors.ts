// Runs the examples of docs/actors/functions.md from the installed wheel. Each loses one of three hosts to a power cut while that computes.
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import type { Environment } from '../../scripts/release/environment.ts'
import { blocksOf, read } from '../docs/markdown.ts'
import { type Host, type HostNode, Network, networkUnavailable, startMesh, startNode } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'

const GUIDE = 'docs/actors/functions.md'
const TIMEOUT_MS = 300_000
const FLAGS = ['--python', '--threads=1', '--http=8470']
const DOWNLOAD = `import huggingface_hub as hub
hub.snapshot_download('sentence-transformers/all-MiniLM-L6-v2', allow_patterns=['*.json', '*.txt', 'model.safetensors'])
hub.snapshot_download('timm/resnet18.a1_in1k', allow_patterns=['*.json', '*.safetensors'])`
/** Cuts 2,000 different pictures out of the two photographs that scikit-learn has. */
const MAKE_PHOTOS = `import os, PIL.Image, sklearn.datasets
os.mkdir('photos')
photos = [PIL.Image.fromarray(pixels) for pixels in sklearn.datasets.load_sample_images().images]
for i in range(2000): photos[i % 2].crop((i // 40, i % 40, 580 + i // 40, 380 + i % 40)).save(f'photos/{i:04}.jpg')
photos[1].save('cat.jpg')`
const COMPARE_THUMBNAILS = `import io, pathlib, PIL.Image
for path in pathlib.Path('photos').iterdir():
    image, small = PIL.Image.open(path), io.BytesIO()
    image.thumbnail((128, 128))
    image.save(small, 'JPEG')
    assert pathlib.Path('small', path.name).read_bytes() == small.getvalue(), path`
const COMPARE_VECTORS = `import numpy, sentence_transformers
expected = sentence_transformers.SentenceTransformer('sentence-transformers/all-MiniLM-L6-v2').encode(open('texts.txt').read().splitlines())
numpy.testing.assert_allclose(numpy.load('vectors.npy'), expected, atol=1e-5)`
const CLASSIFY_HERE = `import app, json; print(json.dumps(app.Classifier().classify(open('cat.jpg', 'rb').read())))`

/** @param folder - the folder in which the environment was created */
export async function followPythonGuide({ python, env }: Environment, folder: string, report: (text: string) => void): Promise<void> {
  assert.equal(networkUnavailable(), undefined)
  const HF_HOME = join(folder, 'models')
  execFileSync(python, ['-m', 'pip', 'install', '--quiet', '--disable-pip-version-check', 'optuna'], { env, stdio: 'inherit' })
  execFileSync(python, ['-c', DOWNLOAD], { env: { ...env, HF_HOME }, stdio: 'pipe' })
  execFileSync('chmod', ['--recursive', 'a+rX', HF_HOME])
  const variables = { PATH: env['PATH']!, HF_HOME, HF_HUB_OFFLINE: '1', GRADMESH_HTTP_TOKEN: 'a-token-that-all-three-nodes-share' }
  const network = new Network(undefined, { python, folders: [folder], env: variables })
  try {
    const hosts = ['node1', 'node2', 'node3'].map(name => network.addHost(name))
    await runExamples(await startMesh(hosts, FLAGS), report)
  } finally {
    network.close()
  }
}

async function runExamples([own, ...others]: HostNode[], report: (text: string) => void): Promise<void> {
  const { host: home, client } = own!
  const inProject = { cwd: 'project' }
  const python = (code: string) => home.output(['python', '-c', code], inProject)
  const blocks = blocksOf(GUIDE)
  for (const { file, code } of blocks) if (file !== undefined) home.write({ [`project/${file}`]: code })
  const lines = read('bench/README.md').split('\n')
  home.write({ 'project/texts.txt': lines.filter(line => /^[A-Za-z]/.test(line)).join('\n') })
  await python(MAKE_PHOTOS)

  const nodesOf = async (name: string) => (await client.actors.actors()).filter(({ address }) => address.startsWith(name)).map(a => a.node)
  const restore = async (host: Host, peer: string): Promise<void> => {
    host.powerOn()
    await startNode(host, FLAGS)
    await until('the node to return', async () => (await client.status()).members.some(m => m.peer === peer && m.state === 'alive'))
  }
  /** @param spared - an actor whose host keeps its power */
  const runThroughCut = async (file: string, workers: string, spared = 'none'): Promise<string> => {
    const program = home.start(['python', file], inProject)
    const findVictim = async () => {
      assert.equal(program.child.exitCode, null, `${file} has ended before the cut`)
      const [working, kept] = [await nodesOf(workers), await nodesOf(spared)]
      return others.find(({ peer }) => working.includes(peer) && (spared === 'none' || (kept.length > 0 && !kept.includes(peer))))
    }
    const { host, peer } = await until(`another host to run ${workers}`, findVictim, TIMEOUT_MS)
    host.powerOff()
    const { code, text } = await program.ended
    assert.equal(code, 0, text)
    await restore(host, peer)
    return text
  }

  await runThroughCut('thumbnails.py', 'thumbnail-')
  await python(COMPARE_THUMBNAILS)
  report('2,000 thumbnails have the bytes of a plain loop')

  const embedding = await runThroughCut('embeddings.py', 'embedder-')
  await python(COMPARE_VECTORS)
  const loads = embedding.match(/Loading weights: +0%/g)?.length ?? 0
  assert.ok(loads >= 1 && loads <= 3, embedding)
  report(`the embeddings are those of a plain loop, and the model was loaded ${loads} times`)

  const [, episodes, bytes] = /^\((\d+), (\d+)\) \(32, 100, 100\)$/m.exec(await runThroughCut('replay.py', 'play-', 'replay-buffer/'))!
  // The host may have added an episode just before the cut, which was then played again.
  assert.ok(['100', '101'].includes(episodes!) && Number(bytes) === Number(episodes) * 1e7, `${episodes} episodes have ${bytes} bytes`)
  assert.deepEqual((await client.actors.getState('replay-buffer/pong')).state, { episodes: Number(episodes) })
  report(`the replay buffer held ${bytes} bytes, and its state has outlasted the program`)

  const [, best, C, gamma] = /^(0\.\d+) \{'C': (\S+), 'gamma': (\S+)\}$/m.exec(await runThroughCut('search.py', 'executor-'))!
  const score = `model_selection.cross_val_score(svm.SVC(C=${C}, gamma=${gamma}), *datasets.load_digits(return_X_y=True)).mean()`
  assert.equal(await python(`from sklearn import datasets, model_selection, svm; print(${score})`), `${best}\n`)
  report(`the search found an accuracy of ${best}, which a plain call confirms`)

  const commands = blocks.find(({ language }) => language === 'sh')!.code
  const expected = JSON.parse(await python(CLASSIFY_HERE))
  const classify = async (line: string): Promise<void> => {
    const text = await home.output(line, inProject)
    const { label, probability } = JSON.parse(/\{"value".*\}/.exec(text)?.[0] ?? assert.fail(text)).value
    assert.ok(label === expected.label && Math.abs(probability - expected.probability) < 1e-4, `${text} is not ${JSON.stringify(expected)}`)
  }
  await classify(commands)
  const request = commands.slice(commands.indexOf('curl')).replace('?', '?idempotent=true&')
  for (let key = 0; ; key++) {
    const serving = (await client.actors.actors()).find(({ address, node }) => address.startsWith('classifier/') && node !== own!.peer)
    if (serving !== undefined) {
      others.find(({ peer }) => peer === serving.node)!.host.powerOff()
      await classify(request.replace('classifier/a', serving.address))
      break
    }
    await classify(request.replace('classifier/a', `classifier/${key}`))
  }
  report('the classifier gave the answer of a plain call over HTTP, also after its host had lost power')
}
