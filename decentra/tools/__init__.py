"""Operations on models, on one machine: upcycle, merge, route, evaluate and generate."""
