export * from '../jobs/bytes.ts'
