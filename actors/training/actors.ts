export * from '../jobs/actors.ts'
