variable "name" {
  description = "The name of the machine and of what belongs to it."
  type        = string
}

variable "region" {
  description = "The daemon's region, as in its certificate."
  type        = string
}

variable "cluster" {
  description = "What all daemons share; ../node has its type."
  type        = any
}

variable "subnet_id" {
  description = "A subnet with a route to an internet gateway."
  type        = string
}

variable "machine_type" {
  description = "An x86-64 machine type."
  type        = string
  default     = "m7i.large"
}

variable "disk_gb" {
  description = "The disk's size: more than twice store.disk_bytes, and room for the system."
  type        = number
  default     = 64
}

variable "public_url" {
  description = "Where clients reach this daemon's API, such as https://eu.example.net:8080. /v1/regions lists it."
  type        = string
  default     = ""
}

variable "sites" {
  description = "Host names that get a latency record for this daemon, each with the id of its hosted zone. One daemon of each AWS region may have them."
  type        = map(string)
  default     = {}
}
