import * as fc from 'fast-check'
import t from 'tap'
import { GradmeshError } from '../../common/index.ts'
import { datasetNames, joinUri, openDataset, parseUri, withOptions } from '../../datasets/index.ts'
import { testSeed } from '../seed.ts'

const seed = testSeed()
t.comment('seed', seed)

t.test('a URI is split into its prefix, location and options', async t => {
  t.strictSame(parseUri('digits'), { location: 'digits', options: [] })
  t.strictSame(parseUri('idx:/a b/c:d?classes=26'), { prefix: 'idx', location: '/a b/c:d', options: [['classes', '26']] })
  t.strictSame(parseUri('csv:s3://bucket/a.txt'), { prefix: 'csv', location: 's3://bucket/a.txt', options: [] })
  t.strictSame(parseUri('part-0?.csv?label=growth %'), { location: 'part-0?.csv', options: [['label', 'growth %']] })
  t.strictSame(parseUri('https://host/a.csv?raw=true#label=y'), { location: 'https://host/a.csv?raw=true', options: [['label', 'y']] })
  t.equal(withOptions('a.csv?label=x&skip-bad', [['label', 'R&D']]), 'a.csv?skip-bad=&label=R%26D')
})

t.test('any option value survives formatting and parsing', async t => {
  const location = fc.constantFrom('a.csv', 'http://host/a.csv?raw=1', 'part-?.csv')
  await fc.assert(
    fc.property(location, fc.array(fc.tuple(fc.constantFrom('label', 'input'), fc.string({ unit: 'grapheme' }))), (location, options) => {
      return JSON.stringify(parseUri(joinUri({ location, options }))) === JSON.stringify({ location, options })
    }),
    { seed }
  )
  t.pass()
})

t.test('an invalid URI gets a one-line error that says what to change', async t => {
  const cases: [string, RegExp][] = [
    ['nothing', /unknown dataset 'nothing'.*one of digits, shapes32/],
    ['digit', /did you mean 'digits'/],
    ['', /missing the path/],
    ['__proto__', /unknown dataset/],
    ['fables?size=3', /unknown parameter 'size'.*valid parameters are train, test/],
    ['fables?lenght=3', /did you mean 'length'/],
    ['fables?toString=3', /unknown parameter/],
    ['digits?train=0', /'train'.*integer from 1 to 2147483647/],
    ['digits?train=-5', /'train'/],
    ['digits?train=1e1', /'train'/],
    ['digits?train=', /'train'/],
    ['digits?train', /'train'/],
    ['digits?train=1&train=2', /'train' is given twice/],
    ['digits:/tmp', /'digits' is built in and takes no folder/],
    ['idx:', /missing the path/],
    ['idx:a\0b', /null character/],
    ['s3://key:secret@bucket/a', /user name or password/],
    ['x'.repeat(5000), /at most 4096 characters/]
  ]
  for (const [uri, message] of cases) await t.rejects(openDataset(uri), { message, exitCode: 2 }, uri.slice(0, 50))
})

t.test('an arbitrary string is rejected with a one-line GradmeshError', async t => {
  const names = datasetNames.filter(name => name.includes(':')).map(name => name.split(':')[0]!)
  const text = fc.oneof(
    fc.string(),
    fc.tuple(fc.constantFrom(...names), fc.string()).map(([name, rest]) => `${name}:no such folder${rest}`)
  )
  await fc.assert(
    fc.property(text, async uri => {
      const error = await openDataset(uri, { dataRoots: [] }).catch(error => error)
      return error instanceof GradmeshError && !error.message.includes('\n')
    }),
    { seed, numRuns: 200 }
  )
  t.pass()
})
