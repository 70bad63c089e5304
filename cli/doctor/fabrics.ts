import pLimit from 'p-limit'
import type { Finding, Machine } from './finding.ts'

const RDMA_FIX =
  'see docs/deploy/rdma.md; where UCX is missing: apt-get install libucx0 ibverbs-providers, or dnf install ucx ucx-ib ucx-rdmacm; ' +
  'an addon that is compiled here also needs libucx-dev, and must then be built again'

/** Checks whether gradients can use InfiniBand or RoCE. */
export async function checkFabrics(machine: Machine): Promise<Finding[]> {
  const fast = (await machine.fabrics()).filter(fabric => fabric.kind === 'infiniband' || fabric.kind === 'roce')
  if (fast.length === 0) {
    const message = 'no InfiniBand or RoCE device is up; gradients move over encrypted TCP'
    const mend = 'if this machine has an adapter: apt-get install rdma-core, then check ibv_devices'
    return [{ check: 'fabric', standing: 'lacks', message, mend }]
  }
  const checkPort = async ({ kind, device, rate }: (typeof fast)[number]): Promise<Finding> => {
    const problem = await machine.rdmaProblem(device)
    const found = `${kind}${rate === undefined ? '' : `, ${rate} Gbit/s`}`
    const check = `fabric ${device}`
    const condition = kind === 'roce' ? ', if the nodes have --trusted-network or --fabric shm,rdma' : ''
    const works = `a test link works, so gradients can move over it to machines that have one too${condition}`
    if (problem === undefined) return { check, standing: 'ok', message: `${found}; ${works}` }
    return { check, standing: 'lacks', message: `${found}; no gradients move over it: ${problem}`, mend: RDMA_FIX }
  }
  // Each test opens all adapters, so several at once could outlast a link's watchdog.
  return await pLimit(1).map(fast, checkPort)
}
