export { LinkTester, type LinkTesterInit } from './link-tester.ts'
export type { Link, LinkNode, LinkProblem, LinkReport, MeasureLinksOptions } from './types.ts'
