import * as fc from 'fast-check'
import t from 'tap'
import { table } from '../../common/text/table.ts'
import { testSeed } from '../seed.ts'

const seed = testSeed()
t.comment(`seed ${seed}`)

const head = ['NAME', 'STATE', 'OWNER', '']
const rows = [
  ['first', 'running', 'somebody', 'waits for a device'],
  ['second', 'done', '-', '']
]

t.test('columns move below their row only as far as needed', async t => {
  const at = (columns: number) => table(head, rows, { columns, fold: ['', 'OWNER'] })
  t.same(at(80), ['NAME    STATE    OWNER', 'first   running  somebody  waits for a device', 'second  done     -'])
  t.same(at(30), ['NAME    STATE    OWNER', 'first   running  somebody', '  waits for a device', 'second  done     -'])
  t.same(at(20), ['NAME    STATE', 'first   running', '  owner: somebody', '  waits for a device', 'second  done'])
})

t.test('any table fits 80 columns and loses no text', async t => {
  const cell = fc.stringMatching(/^[0-9 ]{0,200}$/, { size: 'max' })
  const digits = (text: string) => [...text.replace(/\D/g, '')].sort().join('')
  const property = fc.property(fc.array(fc.tuple(cell, cell, cell, cell), { maxLength: 4 }), fc.subarray(head.slice(1)), (cells, fold) => {
    const lines = table(head, cells, { fold })
    return lines.every(line => line.length <= 80) && digits(lines.join('')) === digits(cells.join(''))
  })
  await t.resolves(fc.assert(property, { seed }))
})
