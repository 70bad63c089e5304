export * from '../library/run-folder.ts'
