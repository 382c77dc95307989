/** The seed of all random choices. It is fixed by default, so that the result depends only on the code. */
export const SEED = Number(process.env.FUNK_FIRST_SEED || 1);
if (!Number.isInteger(SEED) || SEED < 0) throw new Error(`FUNK_FIRST_SEED is ${process.env.FUNK_FIRST_SEED}, but must be a whole number`);
