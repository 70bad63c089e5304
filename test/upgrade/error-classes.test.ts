import { join } from 'node:path'
import t from 'tap'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { openDataset } from '../../datasets/index.ts'

t.test('openDataset throws errors that programs for 0.1.0 and for 0.2.0 both catch', async t => {
  const folder = t.testdir({ 'same.txt': 'a'.repeat(500), 'junk.bin': 'junk', 'junk.png': 'junk', other: { 'a.doc': 'junk' } })
  const classesOf = async (uri: string) => {
    const error = await openDataset(uri).catch(error => error)
    return [error.name, ...[InvalidParametersError, NotFoundError, MalformedError].filter(c => error instanceof c).map(c => c.name)]
  }
  for (const uri of ['nothing', 'digit', 'mnist:data', 'npy', join(folder, 'absent.csv'), join(folder, '*.tar')])
    t.same(await classesOf(uri), ['NotFoundError', 'InvalidParametersError', 'NotFoundError'], uri)
  t.same(await classesOf(join(folder, 'same.txt')), ['MalformedError', 'InvalidParametersError', 'MalformedError'])
  for (const uri of ['npy:@/junk.bin', 'images:@/junk.bin', 'lmdb:@/junk.bin', 'text:@/other'])
    t.same(await classesOf(uri.replace('@', folder)), ['MalformedError', 'InvalidParametersError', 'MalformedError'], uri)
  for (const uri of ['images:@/junk.png', 'images:@/absent.txt', 'idx:@/absent?label=x'])
    t.same(await classesOf(uri.replace('@', folder)), ['NotFoundError', 'InvalidParametersError', 'NotFoundError'], uri)
  t.same(await classesOf(`idx:${folder}/absent`), ['NotFoundError', 'NotFoundError'], 'both releases threw only this class')
  t.notOk(new NotFoundError('no job') instanceof InvalidParametersError)
  t.notOk((null as unknown) instanceof InvalidParametersError)
})
