import t from 'tap'
import { AdmissionError } from '../../common/index.ts'
import { node, recorder, together } from './fixtures.ts'

t.test("a node without a specified mesh joins with a neighbour's invite, and remembers it", async t => {
  const first = await node(t)
  const neighbour = async () => first.mesh.invite()
  const second = await node(t, { neighbour })
  await together(first, second)
  t.equal(second.mesh.source, 'invite')
  await second.end()
  const again = await node(t, { directory: second.directory, neighbour: async () => t.fail('it knows its mesh') as never })
  t.equal(again.mesh.name, first.mesh.name)
})

t.test(
  'if the neighbour is gone, a node creates a mesh and reports that; a node with explicit peers does not join another mesh',
  async t => {
    const gone = await node(t)
    const invite = gone.mesh.invite()
    await gone.end()
    const neighbour = async () => invite
    const logger = recorder()
    const alone = await node(t, { neighbour, logger })
    t.equal(alone.mesh.source, 'founded')
    t.match(logger.lines.join('\n'), /warn creating a new mesh instead: no member answers/)
    await t.rejects(node(t, { neighbour, peers: alone.mesh.addresses() }), AdmissionError)
  }
)
