import t from 'tap'
import { Emitter } from '../../models/graph/emitter.ts'
import { createGraph } from '../../models/graph/types.ts'

t.test('a small file cannot produce unbounded shapes', t => {
  const e = new Emitter(createGraph('hostile'))
  const input = (name: string, type: 'float32' | 'int64', shape: (number | string)[]) => {
    e.graph.inputs.push(name)
    e.graph.types.set(name, { type, shape })
    return name
  }
  const data = input('data', 'float32', ['N', 4])
  const shape = input('shape', 'int64', [1e9])
  for (const ask of [() => e.op('Reshape', [data, shape]), () => e.op('Expand', [data, shape]), () => e.op('ConstantOfShape', [shape])]) {
    t.throws(ask, { name: 'MalformedError', message: /1000000000 dimensions/ })
  }
  let doubled = e.ints(new Array(256).fill(1))
  for (let i = 0; i < 30; i++) doubled = e.op('Concat', [doubled, doubled], { axis: 0 })
  t.equal(e.known(doubled), undefined)
  const sizes = e.op('Shape', [input('open', 'float32', ['H', 'W'])])
  let [a, b] = [0, 1].map(i => e.op('Gather', [sizes, e.int(i)]))
  t.throws(
    () => {
      for (let i = 0; i < 100; i++) [a, b] = [e.op('Add', [a, b]), e.op('Div', [b, a])]
    },
    { name: 'MalformedError', message: /give the inputs fixed sizes/ }
  )
  t.end()
})
