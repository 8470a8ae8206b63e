import { user } from "../../../users.js";

export async function GET(_, { params }) {
  return user((await params).id).then(
    (found) => new Response(found),
    () => new Response(null, { status: 503 }),
  );
}
