/** The process that opens an RDMA link to itself. See `tryRdmaLink`. */
import { connectToParent, type Side } from '../../ipc/index.ts'
import { openLinkToSelf } from '../../mesh/bulk/index.ts'
import type { RdmaLinkProcess } from './rdma-link.ts'

connectToParent<Side, RdmaLinkProcess>({ calls: { open: openLinkToSelf } })
