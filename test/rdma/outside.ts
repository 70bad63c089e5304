/** Runs the two trainers outside the virtual machine, over the UCX transports that `npm run test:rdma` sets in GRADMESH_TEST_UCX_TLS. */
import { join } from 'node:path'
import { trainers } from './trainers.ts'

await trainers(join(import.meta.dirname, 'trainer.ts'), false)
