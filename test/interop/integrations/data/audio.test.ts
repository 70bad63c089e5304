// starts processes
// Compares decoding with soundfile and features with librosa, and runs the commands of the guide on real speech.
import { execFile, spawn } from 'node:child_process'
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t, { type Test } from 'tap'
import { openSound } from '../../../../datasets/audio/decode.ts'
import { openDataset } from '../../../../datasets/index.ts'
import * as ort from '../../../../training/platform/onnx-runtime.ts'
import { wav } from '../../../datasets/audio-fixtures.ts'
import { ended, jsonLines, until } from '../../../processes/cluster.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { GRADMESH_ASTERISK_SOUNDS: sounds = '' } = process.env
const python = findPython('librosa', 'soundfile', 'pyarrow', 'torch')
const skip = python.skip || (!sounds && 'set GRADMESH_ASTERISK_SOUNDS to the folder of the packages asterisk-core-sounds-*-wav')
const launcher = new URL('../../../../cli/launcher.mjs', import.meta.url).pathname
const guide = readFileSync(new URL('../../../../docs/data/sound.md', import.meta.url), 'utf8')
const TOKEN = 'a-token-for-the-test-of-sound'

interface Cases {
  decoded: { file: string; rate: number; expected: string }[]
  refused: string[]
  features: (Record<'file' | 'options' | 'melOptions' | 'waveform' | 'decibels', string> & { isResampled: boolean })[]
}

function largestDifference(found: ArrayLike<number>, expected: ArrayLike<number>): number {
  if (found.length !== expected.length) return Number.POSITIVE_INFINITY
  return Array.from(found).reduce((largest, value, i) => Math.max(largest, Math.abs(value - expected[i])), 0)
}

async function tensorOf(uri: string, ids = [0]) {
  const dataset = await openDataset(uri, { labelsOptional: true })
  return (await dataset.train.load(ids).finally(() => dataset.close())).inputs.data.data
}

t.setTimeout(900_000)
t.test('sounds agree with soundfile and librosa within the tolerances of the reference', { skip }, async t => {
  const folder = t.testdir()
  const speech = join(sounds, 'en_US_f_Allison/digits/7.wav')
  const cases: Cases = JSON.parse(await runPython(python.path, new URL('audio.py', import.meta.url), [folder, speech]))
  const read = (name: string) => readFileSync(join(folder, name))
  const floats = (name: string) => new Float32Array(new Uint8Array(read(name)).buffer)
  const compare = (found: ArrayLike<number>, expected: string, tolerance: number) => {
    const difference = largestDifference(found, floats(expected))
    t.ok(difference <= tolerance, `${expected} differs by ${difference}`)
  }
  for (const { file, rate, expected } of cases.decoded) {
    const sound = openSound(read(file))
    t.equal(sound.sampleRate, rate)
    compare(await sound.read(sound.length), expected, 1e-6)
  }
  for (const file of cases.refused) t.throws(() => openSound(read(file)), { exitCode: 2, message: /convert it with: ffmpeg/ }, file)
  for (const { file, isResampled, options, melOptions, waveform, decibels } of cases.features) {
    compare(await tensorOf(join(folder, `${file}?${options}&features=waveform`)), waveform, isResampled ? 0.005 : 1e-6)
    compare(await tensorOf(join(folder, `${file}?${options}&${melOptions}`)), decibels, isResampled ? 0.5 : 0.001)
  }
  for (const [row, name] of ['WAV-PCM_16-1.f32', 'FLAC-PCM_16-1.f32'].entries()) {
    compare(await tensorOf(join(folder, 'clips.parquet?features=waveform&duration=0.3'), [row]), name, 1e-6)
  }
})

/** Starts the guide's server on a free port, and returns its address. */
async function serve(t: Test, cwd: string, args: string[]): Promise<string> {
  const env = { ...process.env, XDG_STATE_HOME: cwd, GRADMESH_HTTP_TOKEN: TOKEN }
  const server = spawn(process.execPath, [launcher, ...args, '--port', '0', '--json'], { cwd, env })
  let output = ''
  for (const stream of [server.stdout, server.stderr]) stream.on('data', text => (output += text))
  t.teardown(async () => {
    server.kill()
    await ended(server)
  })
  const address = () => {
    if (server.exitCode !== null) throw new Error(output)
    return /http:\/\/127\.0\.0\.1:\d+/.exec(output)?.[0]
  }
  return await until('the server listens', address, 180_000)
}

t.test("the guide's commands", { skip }, async t => {
  const cwd = t.testdir()
  const blocks = (language: string) => [...guide.matchAll(new RegExp(`\`\`\`${language}\n(.*?)\`\`\``, 'gs'))].map(match => match[1])
  const [prepare, train, serving, request, exporting, pytorch] = blocks('sh')
  const run = async (commands: string) => {
    const script = `set -e; mesh() { "${process.execPath}" "${launcher}" "$@" --json; }\n${commands}`
    const env = { ...process.env, XDG_STATE_HOME: cwd, GRADMESH_HTTP_TOKEN: TOKEN, GRADMESH_OWN_PYTHON: python.path }
    return jsonLines((await promisify(execFile)('bash', ['-c', script], { cwd, env, maxBuffer: 2 ** 26 })).stdout)
  }
  await run(prepare.replaceAll('/usr/share/asterisk/sounds', sounds))
  const records = await run(train)
  const [data, test, prediction] = ['data', 'test', 'prediction'].map(type => records.find(record => record.type === type))
  t.comment(`accuracy ${test.accuracy} on ${test.samples} clips`)
  t.match(data, { format: 'audio', classes: 5, audio: [/^features=log-mel sample-rate=8000 /] })
  t.ok(test.accuracy > 0.7, 'LeNet tells five voices apart, of which guessing gets a fifth')
  t.equal(prediction.prediction, 'it_IT_m_Carlo')
  const clip = readFileSync(join(cwd, 'clip.wav'))
  const post = async (url: string, body: Uint8Array | FormData, type?: string) => {
    const headers = { authorization: `Bearer ${TOKEN}`, ...(type && { 'content-type': type }) }
    const response = await fetch(`${url}/predict`, { method: 'POST', headers, body: body as Uint8Array<ArrayBuffer> })
    return { status: response.status, text: await response.text() }
  }

  await t.test('a damaged file gets one line and the exit code 2', async t => {
    writeFileSync(join(cwd, 'cut.wav'), clip.subarray(0, 1000))
    const predicting = promisify(execFile)(process.execPath, [launcher, 'predict', 'runs/voices', 'cut.wav'], { cwd })
    await t.rejects(predicting, { code: 2, stderr: /^[^\n]*cut\.wav: it is a damaged WAV file[^\n]*\n$/ })
  })

  await t.test('the server gives the scores of mesh predict, and bounds its work', async t => {
    const address = await serve(t, cwd, serving.trim().split('\n').at(-1)!.replace(' --port 8000', '').split(' ').slice(1))
    const [{ predictions }] = await run(`${request.replace('http://127.0.0.1:8000', address)}echo`)
    t.ok(largestDifference(predictions[0].scores, prediction.scores) < 1e-5)
    const url = `${address}/v2/models/voices`
    await runPython(python.path, 'import sys, soundfile as s; s.write(sys.argv[2], *s.read(sys.argv[1], dtype="int16"))', [
      join(cwd, 'clip.wav'),
      join(cwd, 'clip.flac')
    ])
    const { text } = await post(url, readFileSync(join(cwd, 'clip.flac')), 'audio/flac')
    t.ok(largestDifference(JSON.parse(text).predictions[0].scores, prediction.scores) < 1e-4, 'also for FLAC')
    t.match(await post(url, clip.subarray(0, 1000), 'audio/wav'), { status: 400, text: /damaged WAV file/ })
    t.match(await post(url, Buffer.from('OggS\0'), 'audio/ogg'), { status: 400, text: /an Ogg file.*ffmpeg/ })
    t.match(await post(url, wav([0], 384_000), 'audio/wav'), { status: 413, text: /384000 Hz/ })
    const form = new FormData()
    for (let i = 0; i < 65; i++) form.append('clip', new Blob([clip]), 'clip.wav')
    t.match(await post(url, form), { status: 413, text: /more than 64 clips/ })
  })

  await t.test('the exported model computes the spectrogram itself, for a clip of any length', async t => {
    await run(exporting)
    const session = await ort.InferenceSession.create(join(cwd, 'voices.onnx'))
    t.teardown(() => session.release())
    const long = join(sounds, 'fr_CA_f_June/vm-intro.wav')
    for (const { id, scores } of await run(`mesh predict runs/voices clip.flac ${long} | grep '"prediction"'`)) {
      const sound = openSound(readFileSync(id === long ? long : join(cwd, id)))
      const waveform = new ort.Tensor('float32', await sound.read(sound.length), [1, sound.length])
      const logits = Object.values(await session.run({ [session.inputNames[0]]: waveform }))[0].data as Float32Array
      const total = logits.reduce((sum, logit) => sum + Math.exp(logit), 0)
      const probabilities = logits.map(logit => Math.exp(logit) / total)
      t.ok(largestDifference(probabilities, scores) < 1e-3, id)
    }
    t.equal(t.count, 2)
  })

  await t.test('a PyTorch module learns from waveforms, and is served', async t => {
    writeFileSync(join(cwd, 'listener.py'), blocks('python')[0])
    const records = await run(pytorch)
    const [test, prediction] = ['test', 'prediction'].map(type => records.find(record => record.type === type))
    t.comment(`accuracy ${test.accuracy}`)
    t.ok(test.accuracy > 0.4)
    const address = await serve(t, cwd, ['serve', 'runs/listener', '--python', python.path])
    const { text } = await post(`${address}/v2/models/listener`, clip, 'audio/x-wav')
    t.ok(largestDifference(JSON.parse(text).predictions[0].scores, prediction.scores) < 1e-5)
  })
})
