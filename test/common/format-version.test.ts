import t from 'tap'
import { checkFormatVersion } from '../../common/index.ts'

t.test('data without a version is version 1, and older versions are readable', async t => {
  t.equal(checkFormatVersion('the file', undefined, 3), 1)
  t.equal(checkFormatVersion('the file', 2, 3), 2)
})

t.test('newer and invalid versions are refused with exit code 2', async t => {
  t.throws(() => checkFormatVersion('the file', 4, 3), { exitCode: 2, message: /the file has format version 4.*upgrade gradmesh/ })
  for (const found of [0, 1.5, '1', null]) t.throws(() => checkFormatVersion('the file', found, 3), { exitCode: 2, message: /invalid/ })
})
