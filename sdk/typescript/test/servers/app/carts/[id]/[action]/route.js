import { act, carts } from '../../../../carts.mjs';

export const POST = carts.fetchHandler('id', async (cart, request, { params }) => Response.json(await act(cart, (await params).action, await request.text())));
export const GET = POST;
