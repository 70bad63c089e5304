// starts processes
// test/rdma/ports.ts has a link that works.
import t from 'tap'
import { tryRdmaLink } from '../../../cli/doctor/rdma-link.ts'
import { ucxReport } from '../../../native/index.ts'

const report = ucxReport()
const skip = 'problem' in report && `no UCX here: ${report.problem}`

t.test('a UCX that loads without its plug-in for verbs fails the test link, in its own words', { skip }, async t => {
  process.env['UCX_MODULES'] = '^ib,rdmacm'
  const problem = await tryRdmaLink({ kinds: 'roce', transports: 'rc_verbs', priority: 'rdmacm', ports: [['127.0.0.1']], watchdog: 10_000 })
  t.match(problem, /^a test link to this machine failed \(.+\); UCX says: .*'rc_verbs' is not available/)
})
