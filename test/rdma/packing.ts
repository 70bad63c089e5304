// A script's gradients over real UCX links, with the transports that `npm run test:rdma` sets in GRADMESH_TEST_UCX_TLS.
import t from 'tap'
import { silentLogger, systemClock } from '../../common/index.ts'
import { createRdmaTransport } from '../../mesh/bulk/transports/rdma/rdma.ts'
import { NativeBackend } from '../../training/collectives/native/allreduce.ts'
import { ring } from '../../training/collectives/schedules.ts'
import { piecesOf } from '../../training/collectives/tensors/pieces.ts'
import { bytesOf, createArenas } from '../../training/engines/arenas.ts'
import { createTrainer, until } from '../mesh/bulk/hosts.ts'
import { settings } from './end.ts'

const SIZE = 3_000_001

/** Every second row is empty, and the others have a few bits times a weight. */
const gradientOf = (rank: number) => new Float32Array(SIZE).map((_, i) => (Math.floor(i / 384) % 2) * (5 + rank) * (1 + ((i + rank) % 251)))

t.test('two ranks send a quarter of such gradients over RDMA, and get their exact sum', async t => {
  const transports = [0, 1].map(() => createRdmaTransport(settings))
  const trainers = await Promise.all(transports.map(transport => createTrainer({ transports: [transport] })))
  t.teardown(async () => {
    await Promise.all(trainers.map(trainer => trainer.stop()))
    for (const transport of transports) await transport.close()
  })
  const members = trainers.map(({ peer }) => ({ trainer: peer, node: peer }))
  const terms = [0, 1].map(gradientOf)
  const expected = terms[0].map((value, i) => value + terms[1][i])
  const sums = trainers.map(async ({ endpoint }, rank) => {
    const other = trainers[1 - rank]
    await endpoint.connect(other.peer, other.endpoint.endpoints())
    await until(() => endpoint.channel(other.peer)?.kind === 'rdma')
    let bytes = 0
    const log: string[] = []
    const array = createArenas({ parameters: SIZE, statistics: 0, optimizer: 0 }).gradients
    const backend = new NativeBackend({
      ...{ generation: 1, members, rank, endpoint, array, allowed: false, packs: true },
      ...{ clock: systemClock, signal: new AbortController().signal, logger: { ...silentLogger, info: line => log.push(line) } },
      observer: { fault: (_, error) => t.error(error), sentNatively: sent => (bytes = sent) }
    })
    t.teardown(() => backend.close())
    await backend.negotiate({ algorithm: 'ring' }, true)
    t.same(log, ['allreduce runs natively over RDMA'])
    const sum = backend.sumOfPieces(ring)!
    for (let step = 0; step < 3; step++) {
      array.set(terms[rank])
      await sum(piecesOf({ offset: 0, size: SIZE }, 0, 2))
      t.equal(Buffer.compare(bytesOf(array.subarray(0, SIZE)), bytesOf(expected)), 0)
      t.ok(bytes < 0.27 * 4 * SIZE, `${bytes} bytes`)
    }
  })
  await Promise.all(sums)
})
