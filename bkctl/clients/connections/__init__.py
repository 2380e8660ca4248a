"""Choose the addresses of servers, and open gRPC channels to them."""
