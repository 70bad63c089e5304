// runs long
import { createHash } from 'node:crypto'
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import path from 'node:path'
import { gzipSync } from 'node:zlib'
import * as fc from 'fast-check'
import t from 'tap'
import { type Dataset, openDataset } from '../../datasets/index.ts'
import { FABLES_ALPHABET, fable } from '../../datasets/synthetic/fables.ts'
import { testSeed } from '../seed.ts'
import { npy } from './fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)

const base = mkdtempSync(path.join(tmpdir(), 'gradmesh-text-'))
t.teardown(() => rmSync(base, { recursive: true }))

function file(name: string, content: string | Uint8Array): string {
  const at = path.join(base, name)
  writeFileSync(at, content)
  return at
}

async function tokensOf(split: Dataset['train']): Promise<[number[], number[]]> {
  const { inputs, labels } = await split.load(Array.from({ length: split.count }, (_, id) => id))
  return [[...inputs['data']!.data], [...labels.data]]
}

async function textOf(dataset: Dataset, split = dataset.train): Promise<string> {
  return (await tokensOf(split))[0].map(token => dataset.classNames![token]).join('')
}

t.test('a text is cut into consecutive windows, and each label is the next character', async t => {
  await fc.assert(
    fc.property(fc.string({ unit: 'binary', minLength: 60, maxLength: 300 }), fc.integer({ min: 2, max: 9 }), async (text, length) => {
      const characters = [...text.replace(/\p{Cs}|^\ufeff/gu, 'x')]
      const vocabulary = [...new Set(characters)].sort((a, b) => a.codePointAt(0)! - b.codePointAt(0)!)
      const set = await openDataset(`text:${file('any.txt', characters.join(''))}?length=${length}`)
      const { train, test } = set
      t.equal(set.classes, vocabulary.length)
      t.strictSame(set.classNames, vocabulary)
      const seen: string[] = []
      for (const split of [train, test]) {
        const [data, labels] = await tokensOf(split)
        const read = Array.from(data, token => vocabulary[token]!)
        const next = Array.from(labels, token => vocabulary[token]!)
        t.strictSame(next.slice(0, -1), read.slice(1))
        seen.push(read.join('') + next.at(-1)!)
      }
      const cut = characters.length - Math.max(Math.floor(characters.length / 10), length + 1)
      t.ok(characters.slice(0, cut).join('').startsWith(seen[0]!))
      t.ok(characters.slice(cut).join('').startsWith(seen[1]!))
      t.ok(train.count * length > cut - 1 - length)
    }),
    { seed, numRuns: 25 }
  )
})

t.test('the fingerprint depends on the text and the sample length', async t => {
  const text = 'the quick brown fox jumps over the lazy dog. '.repeat(20)
  const digest = async (content: string, length = 16) =>
    (await openDataset(`text:${file('a.txt', content)}?length=${length}`)).fingerprint.digest
  t.equal(await digest(text), await digest(text))
  t.equal(await digest(text), createHash('sha256').update(`text 1 16;${text}`).digest('hex'), 'it is the digest of gradmesh 0.1.0')
  t.not(await digest(text), await digest(text.replace('fox', 'cat')))
  t.not(await digest(text), await digest(text, 17))
  t.equal((await openDataset(`text:${path.join(base, 'a.txt')}`)).positions, 64)
  const dataRoots = [path.join(base, 'other'), base]
  mkdirSync(dataRoots[0]!)
  t.equal((await openDataset('text:a.txt', { dataRoots })).positions, 64, 'a file of the second data root is found')
  await t.rejects(openDataset('text:b.txt', { dataRoots }), { message: /there is no file or folder 'b\.txt'/ })
})

t.test('a text gives the same characters in every encoding, and a guess is reported', async t => {
  const text = 'Greetings\naus Köln, für 5 £. '.repeat(100)
  const wide = Buffer.from(`\ufeff${text}`, 'utf16le')
  const saved: [Buffer, RegExp][] = [
    [Buffer.from(`\ufeff${text}`), /^$/],
    [wide, /^$/],
    [Buffer.from(wide).swap16(), /^$/],
    [wide.subarray(2), /read as utf-16le/],
    [Buffer.from(text, 'latin1'), /byte 15 in line 2 is not UTF-8, so it is read as Latin-1/]
  ]
  for (const [bytes, note] of saved) {
    const dataset = await openDataset(`${file('saved.txt', bytes)}?length=10&test-fraction=0`)
    t.equal(await textOf(dataset), text.slice(0, -10))
    t.match(dataset.notes!.join(), note)
  }
})

t.test('characters that span two reads of a large file are kept whole', async t => {
  const characters = [...'a🦊é€'.repeat(120_000)]
  const dataset = await openDataset(`${file('large.txt', characters.join(''))}?length=4096&test-fraction=0`)
  t.ok((await textOf(dataset)) === characters.slice(0, dataset.train.count * 4096).join(''))
})

t.test('the files of a folder are joined, and test text shares the vocabulary', async t => {
  const folder = t.testdir({ train: { '1.txt': 'cdcd', '2.txt': 'dde' }, 'val.txt': 'adcec' })
  for (const uri of [`${folder}?length=2`, `${folder}/train?length=2&test-data=${folder}/val.txt`]) {
    const dataset = await openDataset(uri)
    t.strictSame([await textOf(dataset), await textOf(dataset, dataset.test), dataset.classes], ['cdcddd', 'adce', 4])
  }
})

t.test('token files are cut into windows across their shards, whatever the width of a token', async t => {
  const bytes = ({ buffer }: { buffer: ArrayBufferLike }) => new Uint8Array(buffer)
  const header = Int32Array.from({ length: 256 }, (_, i) => (i === 0 ? 20240520 : 0))
  const forms: [string, number, (tokens: number[]) => Uint8Array][] = [
    ['bin', 1, tokens => bytes(Uint16Array.from(tokens))],
    ['bin', 1, tokens => Buffer.concat([bytes(header), bytes(Uint16Array.from(tokens))])],
    ['bin', 3, tokens => bytes(Uint32Array.from(tokens))],
    ['bin', 3, tokens => bytes(BigInt64Array.from(tokens, BigInt))],
    ['npy', 3, tokens => npy([tokens.length], Int32Array.from(tokens))]
  ]
  const shard = fc.array(fc.integer({ min: 256, max: 50_000 }), { minLength: 8, maxLength: 30 })
  const property = fc.property(fc.tuple(shard, shard, shard), fc.constantFrom(...forms), async (given, [extension, scale, write]) => {
    const shards = given.map(tokens => tokens.map(token => token * scale))
    const folder = mkdtempSync(path.join(base, 'tokens'))
    for (const [i, name] of ['train_0', 'train_1', 'val'].entries()) writeFileSync(`${folder}/${name}.${extension}`, write(shards[i]!))
    const dataset = await openDataset(`${folder}?length=3`)
    const stream = [...shards[0]!, ...shards[1]!]
    const end = 3 * Math.floor((stream.length - 1) / 3)
    t.strictSame(await tokensOf(dataset.train), [stream.slice(0, end), stream.slice(1, end + 1)])
    t.strictSame([dataset.classes, dataset.test.count], [Math.max(...shards.flat()) + 1, Math.floor((shards[2]!.length - 1) / 3)])
    await dataset.close()
  })
  await fc.assert(property, { seed, numRuns: 20 })
  const small = file('tokens.bin', bytes(Uint16Array.from({ length: 40 }, (_, i) => i)))
  await t.rejects(openDataset(`${small}?length=4&vocabulary=30`), { exitCode: 2, message: /from token 28: .* 30/ })
})

t.test('invalid text files are rejected with their name', async t => {
  const wrong = (uri: string, message: RegExp, options = {}) => t.rejects(openDataset(uri, options), { message, exitCode: 2 }, uri)
  await wrong('text:', /is missing the path/)
  await wrong(`text:${base}/none.txt`, /there is no file or folder '.*none\.txt'/)
  await wrong(`text:${file('short.txt', 'abc')}`, /short\.txt has 3 characters, too few for samples of 64/)
  await wrong(`text:${file('same.txt', 'a'.repeat(500))}`, /only one distinct character/)
  await wrong(`text:${file('cut.txt', Buffer.from('ä\nö\n€').subarray(0, -1))}`, /cut\.txt: byte 6 in line 3 is not UTF-8/)
  await wrong(`text:${file('latin.txt', Uint8Array.of(0x61, 0xe4, 0x62))}?encoding=utf-8`, /latin\.txt: byte 1 in line 1 is not UTF-8/)
  await wrong(`text:${file('packed.txt', gzipSync('abc'))}`, /packed\.txt: is compressed/)
  await wrong(`${file('table.txt', 'a,b')}?label=b`, /for a table, write csv:PATH/)
  await wrong(`${file('a.txt', 'abc')}?tokenizer=${file('other.json', '{}')}`, /other\.json: is not a Hugging Face tokenizer\.json/)
  await wrong(`text:${file('a.txt', 'abc')}?length=1`, /'length'.*2 to 4096/)
  mkdirSync(path.join(base, 'root'))
  await wrong(`text:${base}/a.txt`, /outside this node's data roots/, { dataRoots: [path.join(base, 'root')] })
})

t.test('fables depend only on their seed and id, and use only their alphabet', async t => {
  for (let id = 0; id < 200; id++) {
    const text = fable(seed, id, 400)
    t.equal(fable(seed, id, 400), text)
    for (const c of text) if (!FABLES_ALPHABET.includes(c)) t.fail(`'${c}' in ${text}`)
  }
  t.not(fable(seed, 1, 400), fable(seed, 2, 400))
  const set = await openDataset('fables?train=50&test=10&length=32')
  t.strictSame(set.shape, [32])
  t.equal(set.classes, FABLES_ALPHABET.length)
  const [data, labels] = [new Float32Array(64), new Int32Array(64)]
  set.train.read([3, 7], data, labels)
  t.equal(set.positions, 32)
  t.strictSame([...data.slice(1, 32)], [...labels.slice(0, 31)])
  t.ok(data.every(token => token < set.classes))
})
