// runs long
// Tests sound files and their layouts. test/interop/integrations/data/audio.test.ts compares the values with those of soundfile and librosa.
import { join } from 'node:path'
import { binary, struct, tableFromArrays, tableToIPC, utf8 } from '@uwdata/flechette'
import t from 'tap'
import { openSound } from '../../datasets/audio/decode.ts'
import { readAtRate } from '../../datasets/audio/resample.ts'
import { describeDataset, type OpenOptions, openDataset, parseDescription, readsSound, summarize } from '../../datasets/index.ts'
import { preprocessingWarnings } from '../../training/model/pretrained-inputs.ts'
import { chunk, flac, flacParts, formatChunk, id3, pcm, riff, tone, uint, wav } from './audio-fixtures.ts'
import { example, type Member, sequenceFile, tar, text, tfrecord } from './containers/write.ts'
import { drawImage } from './image-fixtures.ts'

const range = Array.from({ length: 8 }, (_, i) => i)
const kind = (i: number) => (i % 2 === 0 ? 'no' : 'yes')
/** All samples of clip i have the value i / 128, so a waveform shows which file it came from. */
const clip = (i: number) => (i < 4 ? wav : flac)(new Array(800).fill(256 * i))
const nameOf = (i: number) => `${i}.${['wav', 'WAV', 'flac', 'FLAC'][i >> 1]}`
const clips = (ids = range) => Object.fromEntries(ids.map(i => [nameOf(i), clip(i)]))
const classes = () => ({ no: clips([0, 2, 4, 6]), yes: clips([1, 3, 5, 7]) })
const lines = (header: string, row: (i: number) => string) => [header, ...range.map(row)].join('\n')
const EXPECTED = range.map(i => `${i} ${kind(i)}`)

async function open(uri: string, options?: OpenOptions) {
  const dataset = await openDataset(uri, options)
  try {
    const ids = Array.from({ length: dataset.train.count }, (_, i) => i)
    const { inputs, labels } = await dataset.train.load(ids)
    const { data } = inputs.data
    const samples = ids.map(i => `${Math.round(data[(i * data.length) / ids.length] * 128)} ${dataset.classNames?.[labels.data[i]]}`)
    return { dataset, data, samples: samples.sort(), ids: await dataset.train.ids(ids), notes: (dataset.notes ?? []).join('\n') }
  } finally {
    await dataset.close()
  }
}

t.test('a file gives the same samples however its container was written', async t => {
  const samples = tone(440, 2400)
  const [format, data] = [formatChunk(), chunk('data', pcm(samples))]
  const streamed = (size: number) => Buffer.concat([riff(format, chunk('data', Buffer.of(), { size })), pcm(samples)])
  const sizes = Buffer.concat([Buffer.alloc(8), uint(2 * samples.length, 6), Buffer.alloc(14)])
  const list = chunk('LIST', Buffer.from('INFOabc'))
  const files = {
    'chunks of odd size around the data': riff(list, format, list, data, list),
    'an odd chunk without its padding': riff(format, chunk('LIST', Buffer.from('INFOabc'), { padded: false }), data),
    'the format after the data': riff(data, format),
    'an unfinished header': streamed(0),
    "ffmpeg's pipe": streamed(0xffffffff),
    "SoX's pipe": streamed(0x7ffff000),
    RF64: riff(chunk('ds64', sizes), format, chunk('data', pcm(samples), { size: 0xffffffff }), list).fill('RF64', 0, 4),
    'a tagged WAV file': Buffer.concat([id3(200), wav(samples)]),
    'FLAC with more than 128 frames': flac(samples, { block: 16 }),
    'a length that counts the header': riff(format, chunk('data', pcm(samples), { size: 2 * samples.length + 44 })),
    'a piece of FLAC with the length of the whole': flac(samples, { declared: 40_000 }),
    'FLAC of unknown length': flac(samples, { declared: 0 }),
    'FLAC with tags at both ends': Buffer.concat([id3(200), flac(samples), Buffer.from('TAG'.padEnd(128))])
  }
  for (const [name, file] of Object.entries(files)) {
    const sound = openSound(file)
    const values = Array.from(await sound.read(sound.length), value => Math.round(value * 2 ** 15))
    t.equal(`${sound.sampleRate} ${values}`, `8000 ${samples}`, name)
  }
})

t.test('a damaged or unsupported file is refused with its cause', async t => {
  const samples = tone(440, 256)
  const parts = flacParts(samples)
  const cases: [Uint8Array, RegExp][] = [
    [wav(samples).subarray(0, 144), /cut off after 100 of 512 bytes/],
    [wav(samples).subarray(0, 30), /ends before its format chunk/],
    [wav([]), /without samples/],
    [wav(samples, 0), /sample rate of 0 Hz/],
    [riff(formatChunk({ channels: 0 }), chunk('data', pcm(samples))), /0 channels/],
    [riff(formatChunk({ tag: 3, bits: 32 }), chunk('data', Buffer.from(Float32Array.of(0, Number.NaN).buffer))), /the value NaN/],
    [riff(formatChunk({ tag: 17 }), chunk('data', pcm(samples))), /codec 0x11.*ffmpeg -i/],
    [flac(samples).subarray(0, -9), /frame 4 is cut off/],
    [flac(samples).fill(7, 220, 222), /frame 2 .* wrong checksum/],
    [Buffer.concat(flacParts(samples, { declared: 0 }).toSpliced(2, 1)), /frame 2 is missing/],
    [parts[0].subarray(0, 45), /within its metadata/],
    [Buffer.concat([id3(9), Buffer.of(0xff, 0xfb, 0x90)]), /an MP3 file.*ffmpeg -i clip\.mp3/],
    [Buffer.from('OggS\0'), /an Ogg file.*ffmpeg -i clip\.ogg/],
    [Buffer.from('<html>'), /not a WAV or FLAC file/]
  ]
  for (const [file, message] of cases) t.throws(() => openSound(file), { exitCode: 2, message })

  const folder = t.testdir({ bad: { ...classes(), yes: { ...classes().yes, 'cut.wav': cases[0][0] } }, songs: { a: { 'b.mp3': 'ID3' } } })
  await t.rejects(open(join(folder, 'bad')), {
    exitCode: 2,
    message: /^1 sample cannot be read: .*cut\.wav: it is a damaged .*--skip-bad$/
  })
  t.match(await open(join(folder, 'bad?features=waveform&skip-bad')), { samples: EXPECTED, notes: /skipped 1 sample/ })
  await t.rejects(open(join(folder, 'songs')), { exitCode: 2, message: /ffmpeg -i clip\.mp3/ })
})

t.test('FLAC files with small frames are decoded', async t => {
  for (let block = 16; block <= 48; block++) {
    const samples = tone(440, 6 * block)
    const decoded = await openSound(flac(samples, { block })).read(samples.length)
    t.equal(String(Array.from(decoded, value => Math.round(value * 2 ** 15))), String(samples), `${block} samples each`)
  }
})

t.test('a clip that states another length is used with a warning, except by a run that has skipped it', async t => {
  const piece = flac(new Array(800).fill(256 * 7), { declared: 4000 })
  const uri = join(t.testdir({ ...classes(), yes: { ...classes().yes, [nameOf(7)]: piece } }), '?features=waveform&skip-bad')
  const { samples, notes, dataset } = await open(uri)
  t.same([samples, (await open(dataset.uri, { isStoredUri: true })).samples], [EXPECTED, EXPECTED])
  t.match(notes, /another length in 1 of 8 clips \(.*7\.FLAC: it has 800 samples instead of 4000\)/)
  t.same((await open(uri, { isStoredUri: true })).samples, EXPECTED.slice(0, 7))
})

t.test('resampling keeps a low tone and removes one that would alias', async t => {
  for (const rate of [48_000, 44_100, 44_101, 6000]) {
    const low = await readAtRate(openSound(wav(tone(1000, rate / 10, rate), rate)), 8000, 600)
    const errors = low.subarray(200).map((value, i) => Math.abs(value - 0.5 * Math.sin((Math.PI * i) / 4)))
    t.ok(Math.max(...errors) < 1e-4, `1 kHz from ${rate} Hz`)
    if (rate < 8000) continue
    const high = await readAtRate(openSound(wav(tone(4100, rate / 10, rate), rate)), 8000, 600)
    t.ok(Math.max(...high.subarray(200).map(Math.abs)) < 1e-4, `4.1 kHz from ${rate} Hz`)
  }
})

t.test('clips are found in every layout that images are', async t => {
  const inClasses = range.map((i): Member => [`set/${kind(i)}/${nameOf(i)}`, clip(i)])
  const pairs = range.flatMap((i): Member[] => [
    [`${i}.wav`, clip(i)],
    [`${i}.cls`, kind(i)]
  ])
  const audio = range.map(i => ({ bytes: new Uint8Array(clip(i)), path: nameOf(i) }))
  const table = tableFromArrays(
    { audio, site: range.map(i => `s${i >> 2}`), speaker: range, label: range.map(kind) },
    { types: { audio: struct({ bytes: binary(), path: utf8() }) } }
  )
  const folder = t.testdir({
    classes: classes(),
    splits: { train: classes(), test: classes() },
    described: { ...clips(), 'metadata.csv': lines('file_name,speaker,label', i => `${nameOf(i)},s${i},${kind(i)}`) },
    audio: clips(),
    'list.csv': lines('file,label', i => `${nameOf(i)},${kind(i)}`),
    'list.txt': lines('', i => `audio/${nameOf(i)} ${i % 2}`),
    'word.csv': lines('file,word', i => `${nameOf(i)},${kind(i)}`),
    'wide.csv': lines('age,path,label', i => `${i},audio/${nameOf(i)},${kind(i)}`),
    'timed.csv': lines('path,duration_s,speaker,label', i => `audio/${nameOf(i)},0.1,s${i},${kind(i)}`),
    'titled.csv': lines('Recordings,,\n,,\nfile,speaker,label', i => `${nameOf(i)},s${i},${kind(i)}`),
    'padded.csv': `${lines('file,label', i => `${nameOf(i)},${kind(i)}`)}\n,\n,\n`,
    'lost.csv': lines('age,path,label', i => `${i},lost/${nameOf(i)},${kind(i)}`),
    'rows.jsonl': lines('', i => JSON.stringify({ sound: nameOf(i), label: kind(i) })),
    'classes.tar': tar(inClasses),
    'samples.tar': tar(pairs),
    'a.tfrecord': tfrecord(range.map(i => example({ sound: clip(i), label: kind(i) }))),
    'a.seq': sequenceFile(
      'Text',
      inClasses.map(([path, bytes]) => [text(path), bytes as Buffer])
    ),
    'a.arrow': Buffer.from(tableToIPC(table, { format: 'file' })!)
  })
  const named = ['word.csv?label=word', 'wide.csv?input=audio', 'wide.csv?ignore=age']
  const plain =
    'classes splits described list.csv wide.csv timed.csv titled.csv padded.csv rows.jsonl classes.tar samples.tar a.tfrecord a.seq a.arrow'.split(
      ' '
    )
  for (const uri of [...plain.map(name => `${name}?features=waveform`), ...named.map(name => `${name}&features=waveform`)]) {
    const { samples, dataset } = await open(join(folder, uri))
    t.same([samples, readsSound(dataset)], [EXPECTED, true], uri)
    const again = await open(join(folder, uri.split('?')[0]), { describedBy: describeDataset(dataset) })
    t.same(again.samples, EXPECTED, `${uri} is read again for its model`)
    t.same((await open(dataset.uri, { isStoredUri: true })).samples, EXPECTED, `${uri} is read again for a resumed run`)
  }
  t.equal((await open(join(folder, 'wide.csv'), { isStoredUri: true })).dataset.format, 'csv', 'a run of 0.3.0 keeps its input')
  t.same((await open(`audio:${folder}/wide.csv?features=waveform`)).samples, EXPECTED)
  await t.rejects(open(join(folder, 'lost.csv?input=audio')), { exitCode: 2, message: /cannot find 'lost\/0\.wav'.*root=FOLDER/ })
  t.match((await open(join(folder, 'list.txt'))).dataset, { format: 'audio', classes: 2, train: { count: 8 } })
  for (const [name, format] of Object.entries({ 'a.arrow': 'arrow', 'list.txt?length=4': 'text', described: 'csv' })) {
    const { dataset } = await open(join(folder, name), { isStoredUri: true })
    t.same([dataset.format, readsSound(dataset)], [format, false], `a run of 0.2.0 keeps its reading of ${name}`)
  }
})

t.test('data that has sound files beside its samples is read as it was without sound', async t => {
  const png = await drawImage(2, 2, 1, i => i)
    .png()
    .toBuffer()
  const features = lines('file,tempo,label', i => `${nameOf(i)},${i * 1.5},${kind(i)}`)
  const folder = t.testdir({
    photos: { a: { '1.png': png, '2.png': png, 'memo.wav': clip(0) }, b: { '1.png': png } },
    songs: { ...clips(), 'features.csv': features },
    'a.tfrecord': tfrecord(range.map(i => example({ sound: clip(i), tempo: Float32Array.of(i * 1.5), label: kind(i) }))),
    noted: { ...classes(), 'speakers.csv': 'name,age\nAda,36\n' }
  })
  t.match(await open(join(folder, 'photos')), { dataset: { format: 'images' }, notes: /skipped 1 file .*memo\.wav/ })
  const { dataset } = await open(join(folder, 'songs/features.csv'))
  t.same([dataset.format, dataset.uri, readsSound(dataset)], ['csv', join(folder, 'songs/features.csv'), false])
  t.match(await open(join(folder, 'songs')), { dataset: { format: 'csv' }, notes: /is read as csv; .* write audio:/ })
  t.match(await open(join(folder, 'a.tfrecord')), { dataset: { shape: [1] }, notes: /input is 'tempo', without 'sound'/ })
  t.same((await open(join(folder, 'a.tfrecord?input=sound&features=waveform'))).samples, EXPECTED)
  await t.rejects(open(join(folder, 'noted')), { message: /no column named label.* write audio:/ })
  t.same((await open(`audio:${folder}/noted?features=waveform`)).samples, EXPECTED)
})

t.test('the settings follow from the clips, and a model applies them to new ones', async t => {
  const word = (hertz: number) => Object.fromEntries(range.map(i => [`${i}.wav`, wav(tone(hertz, 1500 + i))]))
  const folder = t.testdir({
    words: { low: word(300), high: { ...word(2000), 'long.flac': flac(tone(2000, 4000)) } },
    new: { 'a.wav': wav(tone(300, 9000, 48_000), 48_000), 'b.flac': flac(tone(300, 2400)) }
  })
  const { dataset, notes } = await open(join(folder, 'words'))
  t.same(dataset.shape, [1, 40, 21])
  t.match(notes, /1 of 17 clips is cut to the first 0\.2 s \(.*long\.flac lasts 0\.5 s\); --data-option duration=/)
  const [settings] = summarize(dataset).audio!
  t.match(settings, /^features=log-mel sample-rate=8000 duration=0.2 mels=40 fft=256 hop=80 mean=-[\d.]+ std=[\d.]+$/)
  const spelledOut = await open(join(folder, `words?${settings.replaceAll(' ', '&')}`))
  t.same(spelledOut.dataset.preprocessing, dataset.preprocessing, 'the summary lists the options that give the settings')
  const frames = await open(join(folder, 'words?features=log-mel-frames'))
  t.same([frames.dataset.shape, frames.data[3 * 40 + 7]], [[21, 40], spelledOut.data[7 * 21 + 3]])
  t.match(preprocessingWarnings(dataset.preprocessing!.inputs, frames.dataset), [
    /--data-option features=log-mel --data-option sample-rate/
  ])
  t.same(preprocessingWarnings(dataset.preprocessing!.inputs, spelledOut.dataset), [])

  const describedBy = parseDescription(JSON.stringify(describeDataset(dataset)))
  const fresh = await open(join(folder, 'new'), { describedBy })
  t.match(fresh, { dataset: { shape: [1, 40, 21], labelled: false }, ids: [/a\.wav$/, /b\.flac$/], notes: /1 of 2 clips is cut/ })
  t.match(await open(join(folder, 'new/b.flac'), { describedBy }), { notes: /b\.flac lasts 0\.3 s and is cut to its first 0\.2 s/ })
  const limited = (clips: number, sampleRate: number) => open(join(folder, 'new'), { describedBy, soundLimits: { clips, sampleRate } })
  await t.rejects(limited(1, 48_000), { exitCode: 2, message: /2 clips, but the limit is 1/ })
  await t.rejects(limited(2, 44_100), { exitCode: 2, message: /a\.wav has 48000 Hz/ })
  await t.resolves(limited(2, 48_000))
  await t.rejects(open('digits', { describedBy }), { exitCode: 2, message: /takes WAV or FLAC files/ })
  const refusals = { 'fft=401': /even number/, 'mels=200': /bands would be empty/, 'duration=600&hop=1': /limit/, 'size=9': /unknown/ }
  for (const [options, message] of Object.entries(refusals))
    await t.rejects(open(join(folder, `words?${options}`)), { exitCode: 2, message })
})
