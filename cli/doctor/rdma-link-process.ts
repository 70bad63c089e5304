/** The process that opens an RDMA link to itself. See `tryRdmaLink`. */

import { openLinkToSelf } from '../../mesh/bulk/index.ts'
import { connectToParent, type Side } from '../../system/ipc/index.ts'
import type { RdmaLinkProcess } from './rdma-link.ts'

connectToParent<Side, RdmaLinkProcess>({ calls: { open: openLinkToSelf } })
