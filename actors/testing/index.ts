/**
 * @packageDocumentation
 *
 * Runs actors in a test: the real runtime on a mesh of one member that has no sockets or files, with a clock that the test advances.
 *
 * @example
 * await using mesh = testMesh([Session])
 * await mesh.at(Session, 'alice').call('touch', 1000)
 * await mesh.advance(1000)
 */
export { type TestLogLine, type TestMesh, type TestMeshOptions, testMesh } from './test-mesh.ts'
