import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { gzipSync } from 'node:zlib'
import * as fc from 'fast-check'
import { parquetWriteBuffer } from 'hyparquet-writer'
import t from 'tap'
import { arrowFormat } from '../../../datasets/formats/arrow.ts'
import { csvFormat } from '../../../datasets/formats/csv.ts'
import { jsonFormat } from '../../../datasets/formats/json.ts'
import { referenceKernels } from '../../../datasets/formats/parquet/kernels.ts'
import { parquetFormat } from '../../../datasets/formats/parquet.ts'
import type { Format } from '../../../datasets/formats/types.ts'
import { xlsxFormat } from '../../../datasets/formats/xlsx.ts'
import { openDataset } from '../../../datasets/index.ts'
import { parquetKernels } from '../../../native/index.ts'
import { testSeed } from '../../seed.ts'
import { readAll } from './read.ts'

const SEED = testSeed()
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-tables-'))
t.teardown(() => rmSync(folder, { recursive: true }))
t.comment(`seed ${SEED}`)

let files = 0
function write(extension: string, contents: string | Uint8Array): string {
  const path = join(folder, `${files++}.${extension}`)
  writeFileSync(path, contents)
  return path
}
const readCsv = (contents: string | Uint8Array, query = '') => readAll(csvFormat, write('csv', contents), query)
const same = (actual: unknown, expected: unknown) => JSON.stringify(actual) === JSON.stringify(expected)

t.test('a table gives the same values however a spreadsheet saves it', async t => {
  const clean = 'city,price,sold\nKöln,1250.5,1\n"a, ""b""",,0\nBonn,-3.25,1\n'
  const expected = { city: ['Köln', 'a, "b"', 'Bonn'], price: [1250.5, null, -3.25], sold: [1, 0, 1] }
  const german = 'city;price;sold\r\nKöln;1.250,5;WAHR\r\n"a, ""b""";NA;FALSCH\r\nBonn;-3,25;WAHR\r\n'
  const forms = {
    clean,
    german,
    'byte order mark': `\ufeff${clean}`,
    'UTF-16': Buffer.from(`\ufeff${clean}`, 'utf16le').swap16(),
    'Latin-1': Buffer.from(german, 'latin1'),
    gzip: gzipSync(clean),
    'carriage returns': clean.replaceAll('\n', '\r'),
    'sep line': `sep=;\n${german}`,
    'titles and footers': `Export;;\r\nCreated;2024;\r\n;;\r\n${german};;\r\nTotal;1.247,25;2\r\nSource: the office\r\n`,
    'blank rows and trailing columns': clean.replaceAll('\n', ',,\n\n'),
    'units row': clean.replace('\n', '\n,EUR,flag\n'),
    'repeated header': clean.replace('Bonn', 'city,price,sold\nBonn'),
    'row index': clean.replace(/^(?=.)/gm, (_, offset) => `${offset || ''},`),
    'formatted numbers': clean.replace('1250.5', '"$1,250.50"').replace('-3.25', '3.25-'),
    'backslash escapes': clean.replace('""b""', '\\"b\\"')
  }
  for (const [name, contents] of Object.entries(forms))
    t.match(await readCsv(contents).then(r => same([r.columns, r.bad], [expected, []])), true, name)
  t.strictSame((await readCsv('1,5;2,5\n3,5;4\n')).columns, { column1: [1.5, 3.5], column2: [2.5, 4] }, 'decimal commas without a header')
  t.strictSame((await readCsv('0,1,label\n0.5,2,0\n1.5,3,1\n')).index.count, 2, 'numbers as names')
  t.strictSame(Object.keys((await readCsv('a,a,,b\n1,2,3,4\n')).columns), ['a', 'a_2', 'column3', 'b'])
})

t.test('an ambiguous or damaged CSV file is reported with its cause', async t => {
  await t.rejects(readCsv('a;b\n1.234;1\n2.345;0\n'), /'1.234' in column 'a' can mean 1.234 or 1234; pass --data-option decimal=/)
  t.strictSame((await readCsv('a;b\n1.234;1\n', 'decimal=comma')).columns.a, [1234])
  await t.rejects(readCsv('7,oops,9\n1,2,3\n4,5,6\n'), /row 1 .* --data-option header=1/)
  await t.rejects(readCsv('a,b\n1,2\n3,"x\n4,5\n'), /row 3: a quote is opened and not closed/)
  await t.rejects(readCsv(gzipSync('a,b\n1,2\n').subarray(0, 20)), /gzip data is damaged/)
  const { columns, bad, describe } = await readCsv('a,b,c\n1,2,3\n4,5\n6,7,8\n1,2,3,4\n9,9,9\n1,1')
  t.strictSame(columns.a, [1, 6, 9])
  t.match(bad, [/row 3: it has 2 cells instead of 3/, /row 5: it has 4 cells/, /row 7: it has 2 cells/])
  t.match(describe(2), /row 6$/)
})

t.test('stray quotes in a TSV file never join rows without a word', async t => {
  const tsv = (texts: string[]) => `label\ttext\n${texts.map((text, i) => `${i % 3 ? 'ham' : 'spam'}\t${text}\n`).join('')}`
  const plain = Array.from({ length: 300 }, (_, i) => `message ${i}, ok`)
  const cases = {
    'closed on a later line': ['see you', '"WIN a prize', 'ok', 'free tv 42"', '"Hi"'],
    'never closed': ['see you', '"WIN a prize', 'ok'],
    'in the first record': ['"WIN a prize', 'ok', 'fine'],
    'after the sampled rows': [...plain, '"Wen u miss', 'he said "no" to me', ...plain]
  }
  for (const [name, texts] of Object.entries(cases)) {
    const { columns, notes, bad } = await readCsv(tsv(texts))
    t.strictSame([columns.text, bad], [texts, []], name)
    t.match(notes, [/read quotes as ordinary characters/], name)
  }
  const headerless = await readCsv('ham\t"WIN\nspam\tok\nham\tfine\n')
  t.strictSame(headerless.columns.column2, ['"WIN', 'ok', 'fine'])
  t.equal((await readCsv(tsv(cases['closed on a later line']), 'quote=double')).index.count, 3)

  const quoted = await readCsv(tsv(['"two\nlines"', '"a\tb"', '"say ""hi"""']))
  t.strictSame([quoted.columns.text, quoted.notes], [['two\nlines', 'a\tb', 'say "hi"'], []], 'real quoting is kept')
  const allQuoted = (texts: string[]) => tsv(texts).replace(/^(\w+)\t/gm, '"$1"\t')
  await t.rejects(readCsv(allQuoted(['"a"', '"b"', '"cut off'])), /row 4: a quote is opened and not closed; .* quote=none/)
  const mixed = await readCsv(tsv(['"a\tb"', '"WIN', 'ok', 'tv 42"']))
  t.match(mixed.notes, [/quotes join lines that look like records in 1 row, first in row 3; .* quote=none/])
  const commas = tsv(cases['closed on a later line']).replaceAll('\t', ',')
  t.match((await readCsv(commas)).notes, [/quotes join lines/])
  t.strictSame((await readCsv(commas, 'quote=none')).columns.text, cases['closed on a later line'])
})

t.test('one JSON object is a table only if its keys say so', async t => {
  const columnsIn = async (text: string, query = '') => (await readAll(jsonFormat, write('json', text), query)).columns
  t.strictSame(await columnsIn('{"a":{"9":1,"2":NaN},"b":{"9":"x,\\"}","2":"y"}}'), { a: [1, null], b: ['x,"}', 'y'] })
  t.strictSame(await columnsIn('[[1,"x"],[2,"y"]]'), { column1: [1, 2], column2: ['x', 'y'] })
  t.strictSame(await columnsIn('{"a":[1,2],"b":[3,4]}', 'orient=columns'), { a: [1, 2], b: [3, 4] })
  const nested = '{"from":{"x":1,"y":2},"to":{"x":3,"y":4}}'
  t.strictSame(await columnsIn(nested), { 'from.x': [1], 'from.y': [2], 'to.x': [3], 'to.y': [4] })
  t.strictSame(await columnsIn(nested, 'orient=index'), { x: [1, 3], y: [2, 4] })
  t.strictSame(await columnsIn('{"a":{"0":1}}\n{"a":{"0":2}}\n'), { 'a.0': [1, 2] })
  await t.rejects(columnsIn('{"a":{"0":1,"1":2},"b":{"1":3,"0":4}}', 'orient=columns'), /its columns have different rows/)
})

t.test('compressed tables, Feather files and workbooks are read whole or not at all', async t => {
  const ids = Array.from({ length: 12 }, (_, i) => i)
  const expected = { x: ids.map(i => i / 4), city: ids.map(i => ['Köln', 'a "b"', null][i % 3]), label: ids.map(i => i % 2) }
  const stored = new URL('files/', import.meta.url)
  for (const name of readdirSync(stored).filter(name => name.startsWith('table.') || name.endsWith('.feather'))) {
    const format: Format = name.endsWith('.feather') ? arrowFormat : name.endsWith('.xlsx') ? xlsxFormat : csvFormat
    const bytes = readFileSync(new URL(name, stored))
    t.strictSame((await readAll(format, write(name, bytes))).columns, expected, name)
    for (const length of [bytes.length - 1, bytes.length >> 1])
      await t.rejects(readAll(format, write(name, bytes.subarray(0, length))), { exitCode: 2 }, `${length} bytes of ${name}`)
  }
})

t.test('a compressed copy beside a table is not read as well', async t => {
  const both = join(folder, 'both')
  mkdirSync(both)
  for (const name of ['a.csv', 'a.csv.xz', 'a.zip']) writeFileSync(join(both, name), 'x,label\n1,0\n2,1\n')
  const { index, notes } = await readAll(csvFormat, both)
  t.match([index.count, notes], [2, [/skipped 2 files/]])
})

t.test('rows with quoted line breaks stay whole across blocks', async t => {
  const rows = Array.from({ length: 9000 }, (_, i) => `${i},"${'x'.repeat(1000)}\r\n${i}"\r\n`)
  const { index, columns } = await readCsv(`n,text\r\n${rows.join('')}`)
  t.equal(index.blocks?.length, 3)
  t.equal(columns.n.filter((n, i) => n === i && columns.text[i] === `${'x'.repeat(1000)}\n${i}`).length, 9000)
})

const word = fc.string({ unit: fc.constantFrom(...'aö€,;"\n |') }).map(text => `w${text}w`)
const number = fc.oneof(fc.integer(), fc.double({ noNaN: true, noDefaultInfinity: true }))
const record = fc.record({ x: fc.option(number), text: word, list: fc.array(fc.integer(), { minLength: 1 }), label: fc.nat(3) })
const records = fc.array(record, { minLength: 1, maxLength: 30 })
const columnsOf = (rows: object[], names: string[]) =>
  Object.fromEntries(names.map(name => [name, rows.map(row => Reflect.get(row, name))]))

t.test('any table survives being written as CSV', async t => {
  const [delimiters, endings] = [fc.constantFrom(',', ';', '\t', '|'), fc.constantFrom('\n', '\r\n', '\r')]
  const property = fc.property(records, delimiters, endings, async (rows, delimiter, ending) => {
    const mark = delimiter === ';' ? ',' : '.'
    const lines = rows.map(({ x, text, label }) => [String(x ?? '').replace('.', mark), `"${text.replaceAll('"', '""')}"`, label])
    const text = [['x', 'text', 'label'], ...lines].map(cells => cells.join(delimiter)).join(ending)
    return same((await readCsv(text, mark === ',' ? 'decimal=comma' : '')).columns, columnsOf(rows, ['x', 'text', 'label']))
  })
  await t.resolves(fc.assert(property, { seed: SEED, numRuns: 100 }))
})

t.test('any table survives being written as JSON or Parquet', async t => {
  const property = fc.property(records, fc.integer({ min: 1, max: 40 }), async (rows, rowGroupSize) => {
    const expected = columnsOf(rows, ['x', 'text', 'list', 'label'])
    const scalars = columnsOf(rows, ['x', 'text'])
    const columnData = Object.entries(scalars).map(([name, data]) => ({ name, data, type: name === 'x' ? 'DOUBLE' : 'STRING' }) as const)
    const parquet = await readAll(parquetFormat, write('parquet', new Uint8Array(parquetWriteBuffer({ columnData, rowGroupSize }))))
    const lines = await readAll(jsonFormat, write('jsonl', rows.map(row => JSON.stringify(row)).join('\n')))
    const array = await readAll(jsonFormat, write('json', JSON.stringify(rows, null, rowGroupSize % 3)))
    return (
      same(parquet.columns, scalars) &&
      [lines, array].every(({ columns }) => Object.keys(expected).every(name => same(columns[name], expected[name])))
    )
  })
  await t.resolves(fc.assert(property, { seed: SEED, numRuns: 30 }))
})

t.test('a damaged line of JSON is reported and the others are read', async t => {
  const { columns, bad } = await readAll(jsonFormat, write('jsonl', '{"a":{"b":1},"c":NaN}\n{"a":\n\n{"a":{"b":2},"c":3}\n'))
  t.strictSame(columns, { 'a.b': [1, 2], c: [null, 3] })
  t.match(bad, [/line 2: it is not valid JSON/])
})

const native = parquetKernels()
t.test('the Parquet kernels in C++ and TypeScript agree on any input', { skip: !native && 'the addon is not built' }, async t => {
  const input = fc.array(fc.oneof(fc.nat(9), fc.nat(255)), { maxLength: 80, size: 'max' })
  const property = fc.property(input, fc.nat(32), fc.nat(9), fc.nat(20), fc.boolean(), (bytes, width, skip, count, looksUp) => {
    const [first, second] = [native, referenceKernels].map(kernels => {
      const output = new Int32Array(count)
      return kernels?.decodeHybrid(Uint8Array.from(bytes), width, skip, output, looksUp ? Int32Array.of(7, 8, 9) : undefined) && [...output]
    })
    return same(first, second)
  })
  await t.resolves(fc.assert(property, { seed: SEED, numRuns: 2000 }))
})

t.test('the table encoding standardizes numbers, encodes categories and drops useless columns', async t => {
  const rows = Array.from(
    { length: 12 },
    (_, i) => `${i},${i < 10 ? 4 * (i % 2) : ''},${['red', 'blue', 'red'][i % 3]},7,name ${i},${i % 2}`
  )
  const header = 'id,size,colour,same,name,label\n'
  const test = write('csv', `${header}1,100,green,7,a,0\n2,,blue,7,b,1\n`)
  const dataset = await openDataset(`${write('csv', header + rows.join('\n'))}?test-data=${test}`)
  t.teardown(() => dataset.close?.())
  t.strictSame(dataset.preprocessing?.inputs[0].settings, {
    columns: [
      { name: 'size', kind: 'number', mean: 2, std: 2, missingIndicator: true },
      { name: 'colour', kind: 'category', categories: ['blue', 'red'] }
    ]
  })
  const [{ data }] = Object.values((await dataset.test.load([0, 1])).inputs)
  t.strictSame([...data], [49, 0, 0, 0, 0, 1, 1, 0])
  t.match(dataset.notes?.join('\n'), /dropped 2 columns: 'id', 'name' \(identifiers or free text\); 1 column: 'same' \(constant\)/)
})

t.test('a stray word among numbers is a bad record, not a category', async t => {
  const path = write('csv', 'x,label\n1,0\n2,1\noops,0\n4,1\n')
  await t.rejects(openDataset(path), /row 4: column 'x' has 'oops' among numbers/)
  for (const [query, count, shape] of [
    ['skip-bad', 3, 1],
    ['na=oops', 4, 2],
    ['categorical=x', 4, 4]
  ]) {
    const dataset = await openDataset(`${path}?${query}`)
    t.strictSame([dataset.train.count, dataset.shape], [count, [shape]], String(query))
    await dataset.close?.()
  }
})
