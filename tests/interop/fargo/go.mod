module client

go 1.21

require github.com/hudl/fargo v1.4.0
